# docker compose -f deploy/compose.yaml up --detach
# Runs three brokers, a worker with tq's sample tasks, the web UI, Prometheus and Grafana.
# The certificates and API keys are created on the first start.

name: tq

x-tq: &tq
  image: ${TQ_IMAGE:-tq}
  pull_policy: never # the config service provides the image
  restart: unless-stopped

x-broker: &broker
  <<: *tq
  stop_grace_period: 30s
  environment: &admin # for CLI commands, such as: docker compose exec broker2 tq cluster-status
    TQ_BROKERS: broker1:7379,broker2:7379,broker3:7379
    TQ_CA_FILE: /etc/tq/ca.pem
    TQ_API_KEY_FILE: /etc/tq/broker1/admin.key
  depends_on: {config: {condition: service_completed_successfully}}

services:
  # Only this service builds the image, because concurrent builds of one tag can conflict.
  config:
    image: ${TQ_IMAGE:-tq}
    pull_policy: never # an image named tq in a registry is not this project's
    build: {context: .., dockerfile: deploy/Dockerfile}
    restart: "no"
    entrypoint: [sh, -ec]
    command:
      - |
        test ! -e /etc/tq/ca.key || exit 0
        tq config init /etc/tq --host broker1 --host broker2 --host broker3
        sed -i 's/^bootstrap = "false"/bootstrap = "true"/' /etc/tq/*/broker.toml
    volumes: ["config:/etc/tq"]

  broker1:
    <<: *broker
    command: [broker, --config, /etc/tq/broker1/broker.toml]
    volumes: ["config:/etc/tq:ro", "broker1:/var/lib/tq"]

  broker2:
    <<: *broker
    command: [broker, --config, /etc/tq/broker2/broker.toml]
    volumes: ["config:/etc/tq:ro", "broker2:/var/lib/tq"]

  broker3:
    <<: *broker
    command: [broker, --config, /etc/tq/broker3/broker.toml]
    volumes: ["config:/etc/tq:ro", "broker3:/var/lib/tq"]

  # Once the cluster has formed, this service turns cluster.bootstrap off, so that brokers with empty volumes never create
  # a second cluster. It then stores the CA certificate and API keys for the worker and Prometheus in their own volume.
  # It polls instead of using depends_on, because podman-compose cannot start nested dependencies.
  keys:
    <<: *tq
    restart: "no"
    user: "0"
    healthcheck: {disable: true}
    entrypoint: [sh, -ec]
    command:
      - |
        until tq cluster wait-ready; do sleep 1; done
        sed -i 's/^bootstrap = "true"/bootstrap = "false"/' /etc/tq/*/broker.toml
        cp /etc/tq/ca.pem /keys
        tq keys create --name worker --role worker --key-file /keys/worker.key
        tq keys create --name prometheus --role viewer --key-file /keys/prometheus.key
        chmod a+r /keys/*
    environment: *admin
    volumes: ["config:/etc/tq", "keys:/keys"]

  worker:
    <<: *tq
    command: [worker, tq.samples, --metrics, "0.0.0.0:9191"]
    healthcheck: # replaces the image's health check, which uses the broker's port
      test: [CMD, python3, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:9191/health/ready')"]
      interval: 10s
      timeout: 5s
      start_period: 60s
    stop_grace_period: 40s
    environment:
      TQ_BROKERS: broker1:7379,broker2:7379,broker3:7379
      TQ_CA_FILE: /etc/tq/ca.pem
      TQ_API_KEY_FILE: /etc/tq/worker.key
    volumes: ["keys:/etc/tq:ro"]
    depends_on: {keys: {condition: service_completed_successfully}}

  # The web UI is published only on this machine. Log in with an API key, such as the one in /etc/tq/broker1/admin.key.
  web:
    <<: *tq
    command: [web, --listen, "0.0.0.0:8080"]
    healthcheck: {disable: true}
    ports: ["127.0.0.1:8080:8080"]
    environment:
      TQ_BROKERS: broker1:7379,broker2:7379,broker3:7379
      TQ_CA_FILE: /etc/tq/ca.pem
    volumes: ["keys:/etc/tq:ro"]
    depends_on: {keys: {condition: service_completed_successfully}}

  prometheus:
    image: ${PROMETHEUS_IMAGE:-docker.io/prom/prometheus:v3.5.0}
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./prometheus:/etc/prometheus:ro", "keys:/etc/tq:ro", "prometheus:/prometheus"]
    depends_on: {keys: {condition: service_completed_successfully}}

  grafana:
    image: ${GRAFANA_IMAGE:-docker.io/grafana/grafana:12.1.0}
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/tq.json:/var/lib/grafana/dashboards/tq.json:ro

volumes: {config: {}, keys: {}, broker1: {}, broker2: {}, broker3: {}, prometheus: {}}
