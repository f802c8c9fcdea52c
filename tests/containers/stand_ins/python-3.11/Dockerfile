# Stands in for python:3.11-slim-bookworm, the base image of release 1.0.0.
ARG BASE_IMAGE
FROM ${BASE_IMAGE}
ENV PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8
RUN apt-get -qq update \
    && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends python3 python3-venv >/dev/null \
    && apt-get clean \
    && python3 -m venv /usr/local \
    && find /usr/lib/python3.11 -name __pycache__ -prune -exec rm -r {} +
CMD ["python3"]
