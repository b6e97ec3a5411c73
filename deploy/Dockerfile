# A minimal image with kvnode, kvctl and their software bill of materials.
#
#   docker build -f deploy/Dockerfile -t quorate .
#
# The build stage needs cargo, rustc, a C linker and the static C library. If you cannot pull an
# image that has them, deploy/base-image.sh builds one from the host system.
ARG RUST_BASE=rust:1.100-slim-bookworm
FROM ${RUST_BASE} AS build
# The Cargo profile. "release" builds faster but produces slower binaries.
ARG PROFILE=dist
# A lower optimisation level builds faster but produces slower binaries.
ARG OPT_LEVEL=3
# Parallel code generation units per crate. Raising this helps only with many cores.
ARG CODEGEN_UNITS=1
# The commit that the binaries report. The build context has no Git repository.
ARG SOURCE_COMMIT=

WORKDIR /src
COPY . .

# An explicit --target keeps RUSTFLAGS away from build scripts and procedural macros, which cannot
# be static. Build artifacts are deleted in the same step, to keep them out of the cached layer.
# Huge pages speed up rustc. The test tools arrive without sources, but Cargo requires a target.
RUN set -e; \
    for crate in crates/testing/*/; do mkdir -p "$crate/src"; touch "$crate/src/lib.rs"; done; \
    target="$(rustc -vV | sed -n 's/^host: //p')"; \
    export RUSTFLAGS="-C target-feature=+crt-static" \
        CARGO_PROFILE_RELEASE_OPT_LEVEL="$OPT_LEVEL" CARGO_PROFILE_RELEASE_CODEGEN_UNITS="$CODEGEN_UNITS" \
        CARGO_INCREMENTAL=0 MALLOC_CONF=thp:always,metadata_thp:always; \
    cargo build --profile "$PROFILE" --locked --target "$target" -p quorate-kvnode -p quorate-kvctl; \
    mkdir -p /out/bin /out/data /out/secret /out/etc; \
    cp "target/$target/$PROFILE/kvnode" "target/$target/$PROFILE/kvctl" /out/bin/; \
    strip /out/bin/kvnode /out/bin/kvctl; \
    deploy/sbom.sh > /out/sbom.json; \
    rm -rf target "${CARGO_HOME:-$HOME/.cargo}/registry"; \
    echo 'quorate:x:10001:10001::/data:/sbin/nologin' > /out/etc/passwd; \
    echo 'quorate:x:10001:' > /out/etc/group

FROM scratch
COPY --from=build /out/bin/ /usr/local/bin/
COPY --from=build /out/etc/ /etc/
COPY --from=build /out/sbom.json /usr/share/quorate/
# A new volume inherits the owner of its mount point.
COPY --from=build --chown=10001:10001 /out/data/ /data/
COPY --from=build --chown=10001:10001 /out/secret/ /secret/

ENV PATH=/usr/local/bin \
    QUORATE_DATA_DIR=/data
USER 10001:10001
VOLUME /data
EXPOSE 7401 7480 7501
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=4s --start-period=30s --retries=3 \
    CMD ["/usr/local/bin/kvnode", "health", "--ready"]
ENTRYPOINT ["/usr/local/bin/kvnode"]
CMD ["start"]
