# The image of a node. It contains the program, a shell, and the libraries of both: about 20 MB.
#
#   docker build --file docs/deployment/Dockerfile --tag=nodosum .
#   docker run --rm nodosum demo --for 30s
#
# A node needs a secret (NODOSUM_SECRET) and seeds (NODOSUM_SEED). It works on a read-only root file system, and
# exits within 6 s of SIGTERM. compose.yaml has a cluster on this machine, statefulset.yaml one in Kubernetes.
FROM rust:1-bookworm AS build
# What BoringSSL, inside quiche, is compiled with; git patches it.
RUN apt-get update \
 && apt-get install -y --no-install-recommends build-essential busybox-static cmake git libclang-dev
WORKDIR /source
COPY . .
RUN cargo build --release --locked --bin nodosum \
 && docs/deployment/image-files target/release/nodosum /image

FROM scratch
COPY --from=build /image /
USER 10001:10001
WORKDIR /var/lib/nodosum
# A configuration file overrides the defaults. Node and commands both read where the admin socket is.
ENV PATH=/usr/bin:/bin \
    NODOSUM_DEFAULT_BIND=0.0.0.0:7946 \
    NODOSUM_DEFAULT_STATE_DIR=/var/lib/nodosum/state \
    NODOSUM_DEFAULT_LOG_FORMAT=container \
    NODOSUM_ADMIN=/run/nodosum/node.sock \
    MALLOC_ARENA_MAX=2
# QUIC, gossip.
EXPOSE 7946/udp 7947/udp
VOLUME /var/lib/nodosum
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s CMD ["nodosum", "wait", "--joined", "--timeout", "2s"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["nodosum"]
CMD ["run"]
