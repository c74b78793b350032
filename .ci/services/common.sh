# What the scripts in the lab share. Each ends at its first failing command, and then shows the logs.
# shellcheck shell=bash disable=SC2034
set -eEu
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || show_logs || true' EXIT

clone=/home/you/ringgossip
as_you=(setpriv --reuid 1000 --regid 1000 --init-groups --reset-env)
# The README's two commands.
start=$(grep -m 1 '^ringgossip start ' $clone/README.md)
join=$(grep -m 1 '^ringgossip join ' $clone/README.md)

show_logs() { tail -n 25 /disk/*.log; }
claim() { echo "[$SECONDS s] $*"; }
fails() { ! "$@"; }

await() {  # await COMMAND...: repeat it until it succeeds
    local output deadline=$((SECONDS + 180))
    until output=$("$@" 2>&1); do
        [ "$SECONDS" -lt "$deadline" ] || { echo "timed out: $*: $output" >&2 && return 1; }
        sleep 1
    done
}

await_service() {  # like `await`, for systemd, Docker or Slurm itself: no code of ours has run yet
    await "$@" || exit 77
}

guide() {  # guide PAGE TEXT: print the manual's first code block that contains the text
    awk -v text="$2" '
        /^```/ { if (is_code && index(block, text)) { found = 1; exit }; is_code = !is_code; block = ""; next }
        { block = block $0 "\n" }
        END { printf "%s", found ? block : "echo the manual has no such block; false"; exit !found }
    ' "$clone/ringgossip/docs/guides/$1.md"
}

network() {  # network NAME NUMBER: a namespace with the address 10.77.0.NUMBER
    ip netns add "$1"
    ip link add "v$1" master br0 up type veth peer eth0 netns "$1"
    ip -n "$1" link set lo up
    ip -n "$1" link set eth0 up
    ip -n "$1" addr add "10.77.0.$2/24" dev eth0
    ip -n "$1" route add default via 10.77.0.254
}

at() {  # at NAME COMMAND: run it on a machine that is only a network namespace and the folder /disk/NAME
    nsenter "--net=/run/netns/$1" env -C "/disk/$1" RINGGOSSIP_DATA="/disk/$1/data" PATH="$clone/.venv/bin:$PATH" bash -ec "$2"
}

peer() {  # peer NAME NUMBER COMMAND: start a peer on such a machine
    network "$1" "$2"
    mkdir -p "/disk/$1"
    at "$1" "$3" >"/disk/$1.log" 2>&1 &
    await grep ready: "/disk/$1.log"
}

trainer() {
    peer A 1 "$start"
    at A 'head -c 1000000 /dev/urandom > checkpoints/policy.pth'
}

player() {  # player NAME NUMBER TOKEN_FILE
    install -D "$3" "/disk/$1/join.token"
    peer "$1" "$2" "$join"
}
