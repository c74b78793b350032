#!/bin/bash
# Start script for a rented machine: use it as the on-start script on Vast, or as the image's start command.
#
# Docker options on Vast (elsewhere set the same variables):
#   -p 7946:7946 -p 7946:7946/udp -e RINGGOSSIP_JOIN=TOKEN -e RINGGOSSIP_PACKAGE=WHAT_PIP_INSTALLS
#
# `ringgossip token AUTHORITY --ephemeral` prints the TOKEN with which the machine joins the cluster.
# RINGGOSSIP_PACKAGE is a ringgossip wheel, source path or git URL, as accepted by `pip install`.
# The peer advertises the public address to which the provider maps port 7946.
set -u
export RINGGOSSIP_DATA="${RINGGOSSIP_DATA:-/var/lib/ringgossip}"
export RINGGOSSIP_EPHEMERAL="${RINGGOSSIP_EPHEMERAL:-1}"
export RINGGOSSIP_DRAIN_SECONDS="${RINGGOSSIP_DRAIN_SECONDS:-@DRAIN@}"
log="${RINGGOSSIP_LOG_FILE:-/var/log/ringgossip.log}"

if ! command -v ringgossip > /dev/null; then
    python3 -m venv /opt/ringgossip || exit 1
    /opt/ringgossip/bin/pip install --quiet "${RINGGOSSIP_PACKAGE:?name what pip shall install}" || exit 1
    ln -sf /opt/ringgossip/bin/ringgossip /usr/local/bin/ringgossip
fi

# Restart the peer if it crashes; the data on disk is crash-safe. Do not restart after exit code 0 (stopped
# and drained) or 2 (configuration error, which would recur).
keep_running() {
    trap 'asked=1; kill -TERM "$peer" 2> /dev/null' TERM INT
    asked=0 code=1
    while [ "$asked" = 0 ] && [ "$code" != 0 ] && [ "$code" != 2 ]; do
        ringgossip peer &
        peer=$!
        wait "$peer"
        code=$?
        # A signal interrupts `wait`; wait again while the peer drains.
        [ "$asked" = 1 ] && wait "$peer" && code=0
        [ "$asked" = 0 ] && [ "$code" != 0 ] && [ "$code" != 2 ] && sleep 5
    done
    exit "$code"
}

if [ "$$" = 1 ] || [ "${1:-}" = --stay ]; then
    keep_running # in the foreground: the container exits with the peer, and `docker stop` signals it
fi
keep_running >> "$log" 2>&1 < /dev/null &
echo "ringgossip runs as process $!, and writes to $log"
