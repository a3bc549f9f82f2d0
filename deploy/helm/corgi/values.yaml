# The image built from deploy/Containerfile, in a registry that the cluster can pull from. Use the chart and the image
# of the same Corgi release.
image: corgi
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The number of nodes, 1 to 9. Change it with `helm upgrade`: new pods join, and surplus pods are drained first.
nodes: 3
# 32 hex digits, as `corgi kubernetes init` writes them. Required.
clusterId: ""
clusterDomain: cluster.local
# How long clients may use a pod's old address. A restarted pod takes no leadership and is not ready until that has passed.
# The default is the cache of CoreDNS. Java clients have a cache of their own, which adds 30.
dnsCacheSeconds: 30
# Listen on IPv6 instead of IPv4. Set it if the first address of a pod is an IPv6 address.
ipv6: false

tls:
  # A Secret with ca.crt, tls.crt and tls.key. A founding node N uses node-N.crt and node-N.key instead, if they exist.
  secretName: ""
  # A cert-manager issuer, such as {name: corgi-ca, kind: Issuer}. It creates the Secrets of `tls` and `admin`.
  issuerRef: {}
admin:
  # The first user, whose name must be that of the certificate. Changing it later renames nobody.
  name: admin
  # A Secret with its certificate, as tls.crt and tls.key. Needed to change `nodes`, and for backups.
  secretName: ""
# Run without TLS and authentication: anyone who can reach the pods can read and write all data.
insecure: false

# Logins with the tokens of OpenID providers.
identity:
  # Entries of the nodes' identity_providers, such as {name: corp, issuer: "https://…", audiences: [corgi]}.
  providers: []
  # A Secret with ca.crt. The console, and providers without a ca_file, trust it in place of the system's CAs.
  caSecretName: ""
  # Let pods log in with their service account tokens. The nodes must be able to reach the API server.
  serviceAccounts:
    enabled: false
    # Roles are granted to oidc:NAME:user:system:serviceaccount:NAMESPACE:ACCOUNT, or to oidc:NAME:group:NAMESPACE.
    name: pods
    # As in `kubectl get --raw /.well-known/openid-configuration`. Empty is https://kubernetes.default.svc.CLUSTER_DOMAIN.
    issuer: ""
    # Where the nodes fetch the keys. Empty is the API server. Any other URL is public, such as ISSUER/keys on EKS.
    keysUrl: ""
    audience: corgi
    # Let the nodes' ServiceAccount read the keys. Kubernetes allows that by default, unless its binding was removed.
    createRoleBinding: false

kafka:
  enabled: true
  port: 9092

# An address for each pod, for clients outside Kubernetes. The chart creates the Services RELEASE-N-external.
external:
  # The host at which clients reach a pod. {pod} stands for its number, as in mq-{pod}.example.com.
  host: ""
  # SDK clients are given only this address, so it must then be reachable from inside Kubernetes too.
  sdk: true
  port: 7450
  # Kafka clients inside Kubernetes keep their addresses.
  kafka: true
  kafkaPort: 9092
  # Each further pod's ports are higher by this much. Set it if all pods share a host.
  portStep: 0
  # LoadBalancer; NodePort, whose node ports are the ports above; or ClusterIP, behind a TCP proxy of your own.
  type: LoadBalancer
  annotations: {}  # {pod} is replaced here too
  sourceRanges: []  # for LoadBalancer

# Further configuration keys, such as `suspicion_ms: 300`.
config: {}
# Further environment variables of the nodes and the Jobs, in Kubernetes' format.
extraEnv: []

# RollingUpdate restarts the pods in turn. With OnDelete, a pod gets its new values only when you delete it.
updateStrategy: RollingUpdate

storage:
  # Kubernetes cannot change these two in place. To grow the disks, follow "Grow the disks" in the Kubernetes guide.
  size: 20Gi
  className: ""
  # Declares that this class encrypts its volumes. SQS queues then accept SqsManagedSseEnabled.
  encrypted: false
resources:
  requests:
    cpu: "1"
    memory: 512Mi

# Where the nodes keep the old messages of topics that use object storage.
objectStore:
  location: ""  # s3://BUCKET/PREFIX, or a folder below /objects
  endpoint: ""  # the URL of a server other than AWS
  region: ""
  secretName: ""  # a Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
  claimName: ""  # a PersistentVolumeClaim that all nodes mount at /objects

# The identity of the nodes and the backups, for cloud credentials without a Secret.
serviceAccount:
  # An existing ServiceAccount.
  name: ""
  # If set, the chart creates the ServiceAccount, by default with the name of the release.
  annotations: {}

# Never schedule two nodes on one machine.
requireSeparateMachines: true
# The next nine also exist under `gateway` and `jobs`. A constraint without a labelSelector selects these pods.
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
podAnnotations: {}
podLabels: {}
priorityClassName: ""
extraVolumes: []
extraVolumeMounts: []
# Of all resources and pods.
labels: {}
# If set, these replace the security contexts of all pods and of all containers. By default they run as user 10001, and
# meet the "restricted" level.
podSecurityContext: {}
securityContext: {}
# Of the StatefulSet.
annotations: {}
service:
  annotations: {}

# Admit only the release's own pods and these to the nodes. Both lists are as in a NetworkPolicy's `from`, and an empty one
# means the pods of this namespace. The ports of `external` are open to all.
networkPolicy:
  enabled: false
  clients: []
  monitors: []

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  # A Secret whose key `token` holds the token of a user with the role monitor. Not needed with `insecure`.
  tokenSecretName: ""
  interval: ""
  labels: {}

# The pods of the upgrade hooks and the backups.
jobs:
  # Upgrade although a pod is down, or the new values fail their checks. Drains still happen. Set it for one upgrade only.
  skipChecks: false
  # How long a hook waits for drains or joins. Give helm a --timeout that is at least as long.
  timeout: 1h
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  extraVolumes: []
  extraVolumeMounts: []

backup:
  # A cron expression, such as "0 2 * * *". Empty disables backups.
  schedule: ""
  timeZone: Etc/UTC
  location: ""  # s3://BUCKET/PREFIX, or a folder below /backups
  secretName: ""  # a Secret with the AWS_* variables
  claimName: ""  # a PersistentVolumeClaim to mount at /backups
  # How many backups to keep. 0 keeps all. Before it deletes one, the job downloads and verifies the newest.
  keep: 14
  # Further options of `corgi backup`, such as [--max-pause, "500"].
  extraArgs: []

# Fill empty volumes from a backup before the first start. Remove the location once the cluster runs.
restore:
  location: ""  # as for `backup`
  id: ""
  secretName: ""
  claimName: ""  # all pods mount it at once

# The HTTP API and the web console. They need one of ingress.enabled, tls.secretName and behindProxy.
gateway:
  enabled: false
  replicas: 1
  tls:
    # A Secret with tls.crt and tls.key, to serve HTTPS.
    secretName: ""
  # A proxy or service mesh of your own terminates TLS.
  behindProxy: false
  # Accept requests without credentials. Only useful with `insecure`.
  allowAnonymous: false
  # A Secret with gateway.keys, for SQS access keys. If empty, the chart creates RELEASE-gateway-keys once. Set it with
  # Argo CD or `helm template`, which cannot see that Secret and would replace its key.
  keysSecretName: ""
  # "Sign in" in the console. The nodes must accept this issuer's tokens.
  signIn:
    issuer: ""
    clientId: ""
    secretName: ""  # a Secret with client-secret; empty for a public client
    scope: ""  # in addition to openid; empty is "profile"
    audience: ""
    redirectUri: ""  # only if a proxy changes the Host header
  # Further options of `corgi gateway`, such as [--allow-host, mq.example.com].
  extraArgs: []
  service:
    type: ClusterIP
    annotations: {}
  ingress:
    enabled: false
    className: ""
    host: ""
    path: /
    # A Secret with the certificate for the host. Empty uses the controller's default certificate.
    tlsSecretName: ""
    annotations: {}
  resources:
    requests:
      cpu: 250m
      memory: 256Mi
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  extraVolumes: []
  extraVolumeMounts: []
