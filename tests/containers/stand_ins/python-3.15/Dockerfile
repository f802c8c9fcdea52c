# Stands in for python:3.15-slim-bookworm: python and pip in /usr/local, and no bytecode for the standard library.
# Debian 12 has no Python 3.15, so this is conda-forge's build. The image's builder mounts the host's micromamba.
ARG BASE_IMAGE
FROM ${BASE_IMAGE}
ENV PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8
RUN --mount=type=secret,id=ca-bundle \
    if [ -s /run/secrets/ca-bundle ]; then export MAMBA_SSL_VERIFY=/run/secrets/ca-bundle; fi \
    && /run/micromamba create --yes --quiet --root-prefix /tmp/mamba --prefix /opt/python3.15 \
        --override-channels --channel conda-forge python=3.15 \
    && rm -rf /tmp/mamba /root/.cache /root/.conda /root/.mamba \
    && /opt/python3.15/bin/python3 -m venv /usr/local \
    && find /opt/python3.15 -name __pycache__ -prune -exec rm -r {} +
CMD ["python3"]
