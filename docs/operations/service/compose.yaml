# Three NATS servers, two gateways and two workers. Run `sh make-secrets.sh` first.
name: agentbook

x-hardened: &hardened
  restart: unless-stopped
  init: true # reaps the processes that tools leave behind
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-nats: &nats
  <<: *hardened
  build: { context: ., target: nats }
  command: [nats-server, --config, /etc/nats/nats.conf]
  configs: [{ source: nats, target: /etc/nats/nats.conf }]
  secrets: [{ source: nats, target: /etc/nats/secrets.conf }]
  stop_signal: SIGUSR2 # lame duck mode: hand over leadership and clients, then exit
  stop_grace_period: 60s
  healthcheck: # passes once this server's replicas are current
    test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8222/healthz"]
    interval: 5s
    start_period: 60s

x-app: &app
  <<: *hardened
  build: { context: ., target: app }
  environment:
    AGENTBOOK_URL_FILE: /run/secrets/url
    AGENTBOOK_REPLICAS: "3" # wait for the third server instead of settling for one replica
  secrets: [url]
  stop_grace_period: 40s # longer than --drain, which is 20 seconds
  depends_on:
    nats1: { condition: service_healthy }
    nats2: { condition: service_healthy }
    nats3: { condition: service_healthy }

x-gateway: &gateway
  <<: *app
  command: [agentbook, serve, app.py, --no-worker, --host, 0.0.0.0, --port, "8080", --public-url, "${PUBLIC_URL:-https://localhost}"]
  volumes: ["gateways:/var/lib/agentbook"] # the owner's token and the key that seals runs
  healthcheck:
    test: [CMD, python, -c, "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8080/healthz')"]
    interval: 10s
    timeout: 5s
    start_period: 60s

services:
  nats1:
    <<: *nats
    environment: { SERVER_NAME: nats1 }
    volumes: ["nats1:/var/lib/nats"]
  nats2:
    <<: *nats
    environment: { SERVER_NAME: nats2 }
    volumes: ["nats2:/var/lib/nats"]
  nats3:
    <<: *nats
    environment: { SERVER_NAME: nats3 }
    volumes: ["nats3:/var/lib/nats"]
  gateway1:
    <<: *gateway
    ports: ["127.0.0.1:8081:8080"]
  gateway2:
    <<: *gateway
    ports: ["127.0.0.1:8082:8080"]
    depends_on:
      gateway1: { condition: service_healthy } # which has created the owner's token
  worker:
    <<: *app
    command: [agentbook, worker, app.py]
    deploy: { replicas: 2 }

configs:
  nats: { file: nats.conf }

secrets:
  nats: { file: secrets/nats.conf }
  url: { file: secrets/url }

volumes:
  nats1:
  nats2:
  nats3:
  gateways:
