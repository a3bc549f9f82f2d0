# Three nodes with TLS and authentication. First create their configurations and certificates in $CLUSTER_DIR;
# see docs/guides/operations/containers.md.
name: corgi

x-node: &node
  image: corgi
  build:
    context: ..
    dockerfile: deploy/Containerfile
  command: [server, --config, /etc/corgi/corgi.toml, --bootstrap-if-empty]
  environment:
    CORGI_DATA: /var/lib/corgi/data
    CORGI_LISTEN: 0.0.0.0:7450
    CORGI_METRICS_LISTEN: 127.0.0.1:9450
  user: "${OWNER:?set OWNER to the user id that owns the cluster's folder}"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck:
    # The node's own readiness probe. Its certificate does not name the loopback, and the probe sends no secret.
    test:
      - CMD
      - python
      - -c
      - >-
        import os, ssl, urllib.request;
        urllib.request.urlopen(f"https://{os.environ['CORGI_METRICS_LISTEN']}/readyz", context=ssl._create_unverified_context())
    interval: 10s
    timeout: 5s
    start_period: 60s

services:
  corgi-1:
    <<: *node
    volumes: ["${CLUSTER_DIR:-./cluster}/corgi-1:/etc/corgi:ro", "data-1:/var/lib/corgi"]
  corgi-2:
    <<: *node
    volumes: ["${CLUSTER_DIR:-./cluster}/corgi-2:/etc/corgi:ro", "data-2:/var/lib/corgi"]
  corgi-3:
    <<: *node
    volumes: ["${CLUSTER_DIR:-./cluster}/corgi-3:/etc/corgi:ro", "data-3:/var/lib/corgi"]

volumes:
  data-1:
  data-2:
  data-3:
