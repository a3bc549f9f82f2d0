# Three nodes with TLS and authentication and, with the profile "gateway", the HTTP API, the SQS API and the console.
# First create their configurations and certificates in $CLUSTER_DIR; see docs/guides/operations/containers.md.
# Add compose.published.yaml to reach the nodes from the host.
name: corgi

x-container: &container
  image: corgi
  build:
    context: ..
    dockerfile: deploy/Containerfile
  user: "${OWNER:?set OWNER to the user id that owns the cluster's folder}"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  restart: unless-stopped
  stop_grace_period: 30s

x-node: &node
  <<: *container
  command: [server, --config, /etc/corgi/corgi.toml, --bootstrap-if-empty]
  environment:
    CORGI_DATA: /var/lib/corgi/data
    CORGI_LISTEN: 0.0.0.0:7450
    CORGI_METRICS_LISTEN: 127.0.0.1:9450
  healthcheck:
    # The node's own readiness probe. Its certificate may not name the loopback, and the probe sends no secret.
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
  gateway:
    <<: *container
    profiles: [gateway]
    command:
      - gateway
      - --listen=0.0.0.0:7480
      - --allow-host=gateway
      - --https-cert=/etc/corgi/https.crt
      - --https-key=/etc/corgi/https.key
      - --gateway-keys=/etc/corgi-gateway/gateway.keys
    environment:
      CORGI_CLUSTER: corgi-1:7450,corgi-2:7450,corgi-3:7450
      CORGI_CA_FILE: /etc/corgi/ca.crt
    ports: ["127.0.0.1:7480:7480"]
    volumes:
      - "${CLUSTER_DIR:-./cluster}/gateway:/etc/corgi:ro"
      - "${CLUSTER_DIR:-./cluster}/gateway.keys:/etc/corgi-gateway/gateway.keys:ro"
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - >-
          import ssl, urllib.request;
          urllib.request.urlopen("https://127.0.0.1:7480/livez", context=ssl._create_unverified_context())
      interval: 10s
      timeout: 5s
      start_period: 60s

volumes:
  data-1:
  data-2:
  data-3:
