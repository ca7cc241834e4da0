# From the repository's top: docker build -f docker/static.Dockerfile -t walpost .
FROM rust:1-slim-bookworm AS build
WORKDIR /src
COPY . .
RUN scripts/release --arch "$(uname -m)" binary rootfs

# scripts/release builds this stage too, with its own files in the place of the first.
FROM scratch
COPY --from=build /src/target/rootfs/ /
LABEL org.opencontainers.image.title="walpost" \
      org.opencontainers.image.description="Publishes a PostgreSQL transactional outbox to Kafka from the write-ahead log" \
      org.opencontainers.image.licenses="Apache-2.0"
# walpost.toml is looked for here.
WORKDIR /etc/walpost
# Reachable from outside the container; the default is loopback. A file that sets `http.listen` has the last word.
ENV HTTP_LISTEN=0.0.0.0:9464 PATH=/usr/local/bin
EXPOSE 9464
# A number: Kubernetes can't tell from a name that it isn't root.
USER 10001:10001
ENTRYPOINT ["/usr/local/bin/walpost"]
CMD ["run"]
