# The images holdfast-node, holdfast-front, holdfast-gateway and holdfast-signer: one target each. build.sh prepares the context.

FROM scratch AS base
ARG VERSION
LABEL org.opencontainers.image.version=$VERSION org.opencontainers.image.licenses="MIT OR Apache-2.0"
COPY base/ /
ENV PATH=/usr/bin
# A number, because Kubernetes cannot verify runAsNonRoot for a name.
USER 65532:65532

FROM base AS holdfast-node
LABEL org.opencontainers.image.title=holdfast-node
COPY programs/holdfast-node programs/holdfast /usr/bin/
# holdfast-node.service says why.
ENV GLIBC_TUNABLES=glibc.malloc.arena_max=1:glibc.malloc.mxfast=0:glibc.malloc.hugetlb=1
EXPOSE 9735 9736 9737 9738
ENTRYPOINT ["/usr/bin/holdfast-node"]
CMD ["run"]

FROM base AS holdfast-front
LABEL org.opencontainers.image.title=holdfast-front
COPY programs/holdfast-front /usr/bin/
EXPOSE 9735 9739
ENTRYPOINT ["/usr/bin/holdfast-front"]
CMD ["run"]

FROM base AS holdfast-gateway
LABEL org.opencontainers.image.title=holdfast-gateway
COPY programs/holdfast-gateway /usr/bin/
EXPOSE 9740 9741
ENTRYPOINT ["/usr/bin/holdfast-gateway"]
CMD ["run"]

FROM base AS holdfast-signer
LABEL org.opencontainers.image.title=holdfast-signer
COPY programs/holdfast-signer /usr/bin/
# A named volume inherits this folder's owner. There is no VOLUME, because `docker run --rm` would delete the seed with it.
COPY --chown=65532:65532 state/ /var/lib/
EXPOSE 9911 9912
ENTRYPOINT ["/usr/bin/holdfast-signer"]
CMD ["run"]
