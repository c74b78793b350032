#!/bin/bash
# Start script for a rented machine: it installs ringgossip, joins the cluster, and keeps the peer running.
#
#   bash onstart.sh python selfplay.py    runs your command beside the peer; when it ends, the peer drains
#   bash onstart.sh --stay                runs only the peer
#   bash onstart.sh                       the same as the container's first process; otherwise it returns
#
# Run it in your program's folder, on a volume that only this machine uses. It delivers models to ./checkpoints,
# shares the games in ./games, and keeps its own data in ./.ringgossip. For other folders, change the flags below.
#
# Make one of these the container's start command (on Vast: the launch mode "Entrypoint"). `docker stop`
# signals only that process, so a peer that an on-start script leaves in the background cannot drain.
#
# After that signal the drain needs up to @STOP@ s. Docker waits 10 s unless you give `--stop-timeout @STOP@`, and Vast
# promises no time at all. Games are sent as they are played, so a machine that is killed loses only the latest.
# To lose none, stop your program and run `ringgossip drain` before you stop or destroy the instance.
#
# Docker options on Vast (elsewhere set the same variables):
#   -p 7946:7946 -p 7946:7946/udp -e RINGGOSSIP_JOIN=TOKEN -e RINGGOSSIP_PACKAGE=WHAT_PIP_INSTALLS
#
# On the first machine, `ringgossip token --ephemeral --reads models` prints the TOKEN with which this machine
# joins the cluster. With `--reads models` its owner cannot download the games of other nodes.
# RINGGOSSIP_PACKAGE is a ringgossip wheel, source path or git URL, as accepted by `pip install`. Change it to upgrade.
# The peer advertises the public address to which the provider maps port 7946.
set -u
deliver=(--deliver models=./checkpoints)
share=(--share games=./games)
model_timeout=120  # seconds that the command waits for models, unless one is still downloading then
holder_timeout=600 # seconds that a finished command's last files wait for a machine that is away
worker_timeout=20  # seconds that its workers may take to stop
export RINGGOSSIP_EPHEMERAL="${RINGGOSSIP_EPHEMERAL:-1}"
export RINGGOSSIP_DRAIN_SECONDS="${RINGGOSSIP_DRAIN_SECONDS:-@DRAIN@}"

# Print the first path if this user may write it, and else the second.
writable_or() {
    if [ -w "$1" ] || [ -w "${1%/*}" ]; then echo "$1"; else echo "$2"; fi
}
log="${RINGGOSSIP_LOG_FILE:-$(writable_or /var/log/ringgossip.log "$PWD/ringgossip.log")}"
prefix="${RINGGOSSIP_PREFIX:-$(writable_or /opt/ringgossip "$PWD/.ringgossip-program")}"

# --- installing ---

# Make an environment with Python 3.14 or later. If the image has none, fetch one with conda or uv.
make_environment() {
    for python in python3 python3.15 python3.14; do
        "$python" -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2> /dev/null &&
            "$python" -m venv --clear "$prefix/env" && return
    done
    for conda in micromamba mamba conda; do
        command -v "$conda" > /dev/null && rm -rf "$prefix/env" &&
            "$conda" create -qy -p "$prefix/env" --override-channels -c conda-forge python=3.15 pip && return
    done
    python3 -m pip install --quiet --upgrade --target "$prefix/uv" uv && rm -rf "$prefix/env" &&
        "$prefix/uv/bin/uv" venv --quiet --python 3.15 "$prefix/env" &&
        "$prefix/env/bin/python" -m ensurepip > /dev/null
}

# Print a checksum of RINGGOSSIP_PACKAGE, because a URL may contain a password.
package_id() {
    cksum <<< "$RINGGOSSIP_PACKAGE"
}

# Return whether our own installation is in use, and did not come from RINGGOSSIP_PACKAGE.
has_other_package() {
    [ -n "${RINGGOSSIP_PACKAGE:-}" ] && [ "$(command -v ringgossip)" -ef "$prefix/env/bin/ringgossip" ] &&
        ! grep -qsxF "$(package_id)" "$prefix/package"
}

install_package() {
    "$prefix/env/bin/python" -m pip install --quiet "$RINGGOSSIP_PACKAGE" || return
    package_id > "$prefix/package" || true
}

install_ringgossip() {
    : "${RINGGOSSIP_PACKAGE:?set it to the wheel, source path or git URL of ringgossip}"
    # Another script on this machine may be installing. Without flock, go on all the same.
    mkdir -p "$prefix" && exec 9> "$prefix/lock" && flock 9 2> /dev/null
    if has_other_package && ! install_package; then
        echo "warning: RINGGOSSIP_PACKAGE could not be installed: the earlier installation runs instead" >&2
    fi
    [ ! -x "$prefix/bin/ringgossip" ] || return 0
    if ! make_environment; then
        echo "ringgossip needs Python 3.14 or later, and none could be installed: add one to the image" >&2
        return 1
    fi
    install_package || return
    mkdir -p "$prefix/bin" && ln -sf "$prefix/env/bin/ringgossip" "$prefix/bin/" || return
    [ -n "${RINGGOSSIP_PREFIX:-}" ] || [ ! -w /usr/local/bin ] || ln -sf "$prefix/bin/ringgossip" /usr/local/bin/
}

# --- folders ---

config="${RINGGOSSIP_CONFIG:-node.yaml}"

# Return whether a node.yaml has this key.
has_key() {
    [ -f "$config" ] && grep -qE "^([^#]*[{,])? *\"?$1\"?:" "$config"
}

# Print the user's own entries for a key: those in node.yaml, or else the second argument.
entries_of() {
    if has_key "$1"; then
        awk -v key="$1" '{ sub(/#.*/, "") } /^[^ -]/ { is_in = 0 } $0 ~ key "\"?:" { is_in = 1 } is_in' "$config"
    else
        echo "$2"
    fi
}

# Return whether the user's own `share:` entries have the kind games.
shares_games() {
    [[ "$(entries_of share "${RINGGOSSIP_SHARE:-}")" =~ kind.?:[^[:alnum:]]*games?([^[:alnum:]_-]|$) ]]
}

# Return whether the user's own `deliver:` entries name models, or are an empty list.
chooses_models() {
    [[ "$(entries_of deliver "${RINGGOSSIP_DELIVER:-}")" =~ model|checkpoint|\[\ *\] ]]
}

# Keep the data folder beside the games, so that a container that returns with its volume is the same node.
choose_data() {
    usual=/var/lib/ringgossip
    target="$(cd "$usual" 2> /dev/null && pwd -P)"
    of_user="${XDG_DATA_HOME:-${HOME:-}/.local/share}/ringgossip"
    # Use a volume or an earlier node there, but not the symlink of a script that runs in another folder.
    if [ -w "$target" ] && [ "${target##*/}" != .ringgossip ]; then
        RINGGOSSIP_DATA="$target"
    elif [ ! -d .ringgossip ] && [ -O "$of_user" ] && grep -qsF "=$(pwd -P)/games" "$of_user/last_command"; then
        RINGGOSSIP_DATA="$of_user" # `ringgossip join` has run here, and a second node would send its games again.
    else
        RINGGOSSIP_DATA="$(pwd -P)/.ringgossip"
        # Otherwise `git clean` deletes this node, and `git add` takes its key.
        mkdir -p "$RINGGOSSIP_DATA" && echo '*' > "$RINGGOSSIP_DATA/.gitignore"
        # Commands in other shells look for the peer there.
        [ -n "${RINGGOSSIP_PREFIX:-}" ] || [ ! -w /var/lib ] || ln -sfn "$RINGGOSSIP_DATA" "$usual"
    fi
    export RINGGOSSIP_DATA
}

# --- running ---

# Wait for a process and return its exit code. This polls, because bash's `wait` can miss an exit that
# coincides with a signal, and then hangs.
wait_for() {
    while kill -0 "$1" 2> /dev/null; do sleep 0.3; done
    wait "$1"
}

# Restart the peer if it crashes; the data on disk is crash-safe. Do not restart after exit code 0 (stopped
# and drained) or 2 (configuration error, which would recur), or with the argument `once`.
keep_running() {
    stop=0
    trap 'stop=1' TERM INT
    while [ "$stop" = 0 ]; do
        ringgossip peer ${deliver[@]+"${deliver[@]}"} ${share[@]+"${share[@]}"} &
        peer=$!
        [ "$stop" = 1 ] || wait "$peer"
        code=$?
        if [ "$stop" = 1 ]; then
            # Drain before signalling: a machine's shutdown also signals the peer, and a second signal ends it.
            ringgossip drain > /dev/null 2>&1
            kill -TERM "$peer" 2> /dev/null
            wait_for "$peer"
        elif [ "$code" = 0 ] || [ "$code" = 2 ] || [ "${1:-}" = once ]; then
            return "$code"
        else
            sleep 5 &
            wait $!
        fi
    done
    return 0
}

peer_answers() {
    ringgossip members > /dev/null 2>&1
}

# Wait until the peer answers; fail if its keeper ends first.
await_peer() {
    until peer_answers; do
        kill -0 "$keeper" 2> /dev/null || return 1
        sleep 1
    done
}

downloads_model() {
    with_source='"artifact": *"models/[^}]*"from": *\[[[:space:]]*"'
    [[ "$(ringgossip transfers --json 2> /dev/null)" =~ $with_source ]]
}

# Wait for the models, and return the exit code of that wait. A large one may take many minutes.
await_models() {
    ringgossip wait models --all --delivered --timeout 1800 > /dev/null 2>&1 &
    waiter=$!
    deadline=$((SECONDS + model_timeout))
    while [ "$stop" = 0 ] && kill -0 "$waiter" 2> /dev/null; do
        if [ "$SECONDS" -ge "$deadline" ]; then
            downloads_model || break
            echo "waiting for a model that is still downloading: see 'ringgossip transfers'" >&2
            deadline=$((SECONDS + model_timeout))
        fi
        sleep 0.2
    done
    kill -TERM "$waiter" 2> /dev/null
    wait_for "$waiter"
}

# Fail if a peer that was started in another folder has our data folder: it would not send our games.
check_folder() {
    [[ "$(ringgossip status --json 2> /dev/null)" =~ \"pid\":\ *([0-9]+) ]] || return 0
    folder="/proc/${BASH_REMATCH[1]}/cwd"
    if [ -d "$folder" ] && [ ! "$folder" -ef . ]; then
        echo "error: the peer on this data folder runs in $(readlink "$folder"), not here:" \
            "set RINGGOSSIP_DATA=$PWD/.ringgossip to get a peer for this folder" >&2
        return 1
    fi
}

# Print the ids of the command's processes, also of those whose parent has ended.
workers() {
    for file in $(grep -lszx "ONSTART_JOB=$job_id" /proc/[0-9]*/environ || true); do echo "${file//[^0-9]/}"; done
}

# Start an idle process that SIGINT ends, to learn whether that signal went to our whole process group.
start_witness() {
    (trap - INT; exec sleep infinity) > /dev/null 2>&1 &
    witness=$!
}

# End that process, and return its exit code: 130 after SIGINT.
stop_witness() {
    kill -KILL "$witness"
    wait "$witness"
} 2> /dev/null

# Ctrl-C in a terminal has reached the command already, and a second signal would interrupt its last save.
interrupt_job() {
    stop_witness
    if [ "$?" != 130 ]; then
        for worker in $(workers); do [ "$worker" = "$job" ] || kill -INT "$worker" 2> /dev/null; done
        kill -INT "$job" 2> /dev/null
    fi
    start_witness
}

# A wrapper such as `bash run.sh` ends at a signal without passing it on.
stop_workers() {
    for worker in $(workers); do kill -TERM "$worker" 2> /dev/null; done
    deadline=$((SECONDS + worker_timeout))
    while [ -n "$(workers)" ] && [ "$SECONDS" -lt "$deadline" ]; do sleep 0.5; done
}

# Drain. Unless a signal has come, repeat that while a file has no copy elsewhere: the trainer may be rebooting.
last_drain() {
    deadline=$((SECONDS + holder_timeout))
    until result="$(ringgossip drain --json 2> /dev/null)"; do
        [[ "$stop" = 0 && "$SECONDS" -lt "$deadline" && "$result" =~ \"copies\":\ *0 ]] || return 1
        echo "waiting up to $((deadline - SECONDS)) s for a machine that takes the last files" >&2
        sleep 10 &
        wait $!
    done
}

stop_keeper() {
    kill -TERM "$keeper" 2> /dev/null
    wait_for "$keeper"
}

# A launcher may end before its workers. They may also be daemons that never end, so do not wait for them here.
stop_keeper_after_workers() {
    if [ "$stop" != 0 ] || [ -z "$(workers)" ]; then
        stop_keeper
        return
    fi
    echo "warning: the command has left processes behind, so the peer runs on until they end." \
        "A container would stop them now: let the command wait for its workers" >&2
    {
        while kill -0 "$keeper" && [ -n "$(workers)" ]; do sleep 3; done
        kill -TERM "$keeper"
    } 2> /dev/null &
}

# Run a command beside the peer. The command stops first, so that the drain includes what it published last.
run_beside() {
    check_folder || return 2
    keep_running &
    keeper=$!
    stop=0
    trap 'stop=1; kill -TERM "$keeper"' TERM INT
    await_peer || { wait_for "$keeper"; return; }
    check_folder || { stop_keeper; return 2; } # Another script may have started at the same time.
    # A program may load its model only once. Exit code 2 means that no models are delivered here.
    await_models
    code=$?
    [ "$stop" = 0 ] || { wait_for "$keeper"; return; }
    [ "$code" = 0 ] || [ "$code" = 2 ] || echo "starting $1 without the newest models: see 'ringgossip status'" >&2
    job_id="$$-$RANDOM"
    trap 'stop=TERM' TERM
    trap 'stop=INT' INT
    start_witness
    # Without SPT_NOENV, a worker that sets its title with setproctitle, as in vLLM, overwrites our mark in /proc.
    (trap - INT QUIT; ONSTART_JOB="$job_id" SPT_NOENV=1 exec "$@") <&0 & # With a plain `&`, it would ignore these signals.
    job=$!
    trap 'stop=1; kill -TERM "$job" 2> /dev/null; ringgossip drain > /dev/null 2>&1 &' TERM
    trap 'stop=1; interrupt_job; ringgossip drain > /dev/null 2>&1 &' INT
    # Pass on a signal that came before these traps were set.
    [ "$stop" = 0 ] || [ "$stop" = 1 ] || kill "-$stop" "$job" 2> /dev/null
    wait_for "$job"
    code=$?
    trap 'stop=1' INT
    stop_witness
    [ "$stop" = 0 ] || stop_workers
    last_drain
    drain_code=$?
    # Ctrl-C, a scheduler and a shutdown signal the peer too. If it has ended first, run it for one more drain.
    if [ "$drain_code" != 0 ] && ! peer_answers; then
        stop_keeper
        keep_running once &
        keeper=$!
        trap 'stop=1; kill -TERM "$keeper" 2> /dev/null' TERM INT
        await_peer && last_drain
        drain_code=$?
    fi
    stop_keeper_after_workers
    [ "$drain_code" = 0 ] || echo "error: the last drain failed: keep $PWD, and see the peer's log" >&2
    return $((code ? code : drain_code))
}

# Return whether the container ends with this script: it is the first process, or the child of `docker --init`.
is_main_process() {
    [ "$$" = 1 ] || { [ "$PPID" = 1 ] && grep -qxE 'docker-init|tini|dumb-init|catatonit' /proc/1/comm; }
}

trap 'exit 143' TERM INT # A container's first process ignores the signals that it does not handle.
export PATH="$PATH:$prefix/bin"
if ! command -v ringgossip > /dev/null || has_other_package; then
    install_ringgossip &
    wait $! || exit 1
fi

if has_key data; then
    unset RINGGOSSIP_DATA # The peer would follow the file, and the other commands the variable.
elif [ -z "${RINGGOSSIP_DATA:-}" ]; then
    choose_data
fi
if chooses_models; then deliver=(); fi
if shares_games; then share=(); fi

if [ "$#" != 0 ] && [ "$1" != --stay ]; then
    run_beside "$@"
elif [ "$#" != 0 ] || is_main_process; then
    keep_running
else
    keep_running >> "$log" 2>&1 < /dev/null &
    echo "ringgossip runs as process $!, and writes to $log"
    drain="ringgossip drain${RINGGOSSIP_DATA:+ --data $RINGGOSSIP_DATA}"
    echo "It will not notice 'docker stop': run '$drain' first, or see the top of this script."
fi
