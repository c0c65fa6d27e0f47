# Builds your own image. From the root of the repository:
#   docker build --file packaging/image/Dockerfile --tag postrider .
# For fewer adapters, add for example: --build-arg FEATURES=default
FROM rust:1.100-bookworm AS build
ARG FEATURES=full
WORKDIR /source
COPY . .
RUN cargo build --release --locked --package postrider-cli --features "$FEATURES" \
    && strip target/release/postrider \
    && sh packaging/image/fill-root.sh target/release/postrider /image \
    && mkdir /state

FROM scratch
COPY --from=build /image /
COPY --from=build --chown=65532:65532 /state /var/lib/postrider
ENV PATH=/usr/bin
ENV POSTRIDER_CONFIG=/etc/postrider/postrider.toml
ENV SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
USER 65532:65532
WORKDIR /var/lib/postrider
EXPOSE 9180
ENTRYPOINT ["/usr/bin/postrider"]
CMD ["run", "--wait", "--admin", "0.0.0.0:9180"]
