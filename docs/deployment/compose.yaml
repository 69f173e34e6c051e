# A cluster of nodes on this machine, as many as you like:
#
#   docker compose up --detach --scale node=5
#
# The service `secret` makes the cluster's secret once, and then exits. Each node is named after its container.
# docs/CONTAINERS.md has more.
services:
  secret:
    image: ${NODOSUM_IMAGE:-nodosum}
    build: {context: ../.., dockerfile: docs/deployment/Dockerfile}
    network_mode: none
    healthcheck: {disable: true}
    entrypoint: [sh, -euc]
    command:
      - "[ -e /etc/nodosum/secret ] || nodosum secret create --cluster shop --out /etc/nodosum/secret"
    volumes:
      - secret:/etc/nodosum

  node:
    image: ${NODOSUM_IMAGE:-nodosum}
    depends_on:
      secret: {condition: service_completed_successfully}
    environment:
      NODOSUM_SECRET_FILE: /etc/nodosum/secret
      NODOSUM_SEED: node:7946
      NODOSUM_GIVE_UP_AFTER: 10m
      # A new container has a new name, so it must not inherit the state of an earlier one.
      NODOSUM_STATE_DIR: /run/nodosum/state
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: [/run/nodosum]
    volumes:
      - secret:/etc/nodosum:ro

volumes:
  secret:
