# The image built from deploy/Containerfile, in a registry that the cluster can pull from.
image: corgi
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The number of nodes, 1 to 9. It is fixed at the first installation.
nodes: 3
# 32 hex digits, from the files of `corgi cluster init`. Required.
clusterId: ""
clusterDomain: cluster.local

tls:
  # A Secret with ca.crt, and node-N.crt and node-N.key for each node. Required unless `insecure` is set.
  secretName: ""
admin:
  # The first user. It logs in with the certificate that `corgi cluster init` created.
  name: admin
# Run without TLS and authentication: anyone who can reach the pods can read and write all data.
insecure: false

# Fill empty volumes from a backup before the first start. Remove the location once the cluster runs.
restore:
  location: ""  # s3://BUCKET/PREFIX
  id: ""
  secretName: ""  # a Secret with the AWS_* variables

# Further configuration keys, such as `suspicion_ms: 300`.
config: {}

storage:
  size: 20Gi
  className: ""
resources:
  requests:
    cpu: "1"
    memory: 512Mi
# Never schedule two nodes on one machine.
requireSeparateMachines: true
