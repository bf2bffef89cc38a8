# Three nodes, two workers of examples/auction with their state in PostgreSQL, and the console, all on one machine:
#   export POSTGRES_PASSWORD=...    # choose one, and use the same at every start
#   docker compose up --build --detach
#   docker compose exec worker quorate app call auction:app Auction vase bid '{"bidder": "anna", "cents": 500}'
#   docker compose logs console     # shows the link to open
#   docker compose exec node-a quorate status
# Finally, write the cluster's id from that command to the file .env, as AUCTION_CLUSTER=ID, and run `up` again. Then
# nodes that have lost their volumes cannot form a second cluster. To start over, remove that line.
name: auction

x-quorate: &quorate
  build:
    context: ../..
    dockerfile: examples/deploy/Dockerfile
  read_only: true
  restart: unless-stopped

x-ready: &ready
  test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:7480/ready')"]
  interval: 15s
  timeout: 15s
  start_period: 1m

x-node: &node
  <<: *quorate
  environment:
    QUORATE_PEERS: node-a:7400,node-b:7400,node-c:7400
    QUORATE_CLUSTER: ${AUCTION_CLUSTER:-}
    QUORATE_URL: &url quorate://node-a:7400,node-b:7400,node-c:7400  # for `docker compose exec node-a quorate status`
    # The containers share processors and a disk, so elections wait longer than by default.
    QUORATE_RAFT: heartbeat_ms=100,election_timeout_min_ms=1000,election_timeout_max_ms=2000
    QUORATE_HTTP: 0.0.0.0:7480
    QUORATE_DATA_DIR: /data/quorate
    QUORATE_SECRET: /secrets/cluster/key
  # A node takes up to 10 seconds to leave the cluster.
  stop_grace_period: 15s
  healthcheck: *ready
  depends_on:
    secrets: {condition: service_completed_successfully}

services:
  # Creates the secret and the grants on the first start. Every other service mounts only the key that it needs.
  secrets:
    <<: *quorate
    restart: "no"
    working_dir: /secrets
    command:
      - sh
      - -ec
      - |
        test -e cluster/key || quorate secret new cluster/key
        test -e auction/key || quorate secret grant auction --secret cluster/key --write .quorate/app/auction/ -o auction/key
        test -e console/key || quorate secret grant console --secret cluster/key --read '' -o console/key
    volumes: ["cluster-key:/secrets/cluster", "auction-key:/secrets/auction", "console-key:/secrets/console"]

  node-a:
    <<: *node
    command: [quorate, serve, --name, a]
    volumes: ["node-a:/data", "cluster-key:/secrets/cluster:ro"]

  node-b:
    <<: *node
    command: [quorate, serve, --name, b]
    volumes: ["node-b:/data", "cluster-key:/secrets/cluster:ro"]

  node-c:
    <<: *node
    command: [quorate, serve, --name, c]
    volumes: ["node-c:/data", "cluster-key:/secrets/cluster:ro"]

  postgres:
    image: postgres:15
    restart: unless-stopped
    environment:
      POSTGRES_USER: auction
      POSTGRES_PASSWORD: &password ${POSTGRES_PASSWORD:?choose a password for the database}
    healthcheck:
      # Check over TCP, or the temporary server that creates the database would count as ready.
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, auction]
      interval: 5s
      start_period: 1m
    volumes: ["postgres:/var/lib/postgresql/data"]

  worker:
    <<: *quorate
    # A worker advertises the address from which it reaches the cluster, which is that of its container.
    command: [quorate, app, run, "auction:app", --http, "0.0.0.0:7480", --wait, inf, --ttl, "10"]
    environment:
      QUORATE_URL: *url
      QUORATE_SECRET: /secrets/auction/key
      QUORATE_APP_STORE: postgresql://auction@postgres/auction
      PGPASSWORD: *password
    deploy:
      replicas: 2
    # A worker takes up to 30 seconds to hand over its keys.
    stop_grace_period: 45s
    healthcheck: *ready
    depends_on:
      node-a: {condition: service_healthy}
      node-b: {condition: service_healthy}
      node-c: {condition: service_healthy}
      postgres: {condition: service_healthy}
    volumes: ["reports:/data", "auction-key:/secrets/auction:ro"]

  console:
    <<: *quorate
    command: [quorate, console, --listen, "0.0.0.0:7490", --insecure, --wait, inf]
    environment:
      QUORATE_URL: *url
      QUORATE_SECRET: /secrets/console/key
    # The console has no TLS, so publish it on loopback only.
    ports: ["127.0.0.1:7490:7490"]
    depends_on:
      node-a: {condition: service_healthy}
    volumes: ["console-key:/secrets/console:ro"]

volumes:
  cluster-key:
  auction-key:
  console-key:
  node-a:
  node-b:
  node-c:
  postgres:
  reports:
