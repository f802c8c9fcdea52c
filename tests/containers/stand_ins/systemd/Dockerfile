# Stands in for a Debian 12 machine with the packages of docs/guides/production.md.
# Tests mount the Python environment of the product image at /usr/local. It takes the place of "make setup".
ARG BASE_IMAGE
FROM ${BASE_IMAGE}
RUN apt-get -qq update \
    && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends \
        nginx openssl postgresql redis-server systemd >/dev/null \
    && apt-get clean \
    && systemctl disable nginx postgresql redis-server \
    && systemctl mask getty.target systemd-binfmt.service systemd-modules-load.service systemd-sysctl.service \
        timers.target \
    && mkdir /opt/mqconsole && ln -s /usr/local /opt/mqconsole/.venv
STOPSIGNAL SIGRTMIN+3
# Credentials need shared mounts, which systemd sets up only outside containers.
CMD ["sh", "-c", "mount --make-rshared /run && exec /lib/systemd/systemd"]
