# "Run a peer as a service" of docs/guides/monitor-and-run-as-a-service.md, on a trainer A and a player B that boot with systemd.
# shellcheck shell=bash source-path=SCRIPTDIR source=common.sh
source /kit/common.sh

machine() {  # machine NAME NUMBER
    local disk=/disk/$1
    network "$1" "$2"
    mkdir -p "$disk"/{upper,work,top}
    install -d -o you -g you "$disk/home"
    mount -t overlay overlay -o "lowerdir=/base,upperdir=$disk/upper,workdir=$disk/work" "$disk/top"
    cp /etc/hosts "$disk/top/etc"
    echo "$1" >"$disk/top/etc/hostname"
    systemd-id128 new >"$disk/top/etc/machine-id"
    power_on "$1"
    await_service on "$1" 'systemctl is-active multi-user.target'
}

declare -A machines
power_on() {
    mkdir "/sys/fs/cgroup/$1"
    (
        echo "$BASHPID" >"/sys/fs/cgroup/$1/cgroup.procs"
        exec systemd-nspawn --boot -D "/disk/$1/top" -M "$1" --register=no --keep-unit --console=passive \
            --resolv-conf=off --link-journal=no "--network-namespace-path=/run/netns/$1" \
            "--bind=/disk/$1/home:/home/you" "--bind-ro=/base$clone:$clone" --bind-ro=/kit
    ) >>"/disk/$1.log" 2>&1 &
    machines[$1]=$!
}

power_off() {
    on "$1" 'sudo systemctl poweroff' || true  # It may end this shell too.
    wait "${machines[$1]}"
    find "/sys/fs/cgroup/$1" -depth -type d -delete
}

on() {  # on NAME COMMAND: run it in the user's terminal
    local init
    read -r init <"/sys/fs/cgroup/$1/payload/init.scope/cgroup.procs" &&
        nsenter --all --target "$init" "${as_you[@]}" bash -ec "cd; . $clone/.venv/bin/activate; $2"
}

show_logs() {
    tail -n 15 /disk/*.log
    for name in A B; do journalctl -D "/disk/$name/top/var/log/journal" -n 30 -u ringgossip -u selfplay; done
}

install_service() {  # install_service NAME COMMAND
    on "$1" "nohup $2 >peer.log 2>&1 &"
    await on "$1" 'cat peer.log; grep ready: peer.log'
    on "$1" "$(guide monitor-and-run-as-a-service 'export systemd'); ringgossip stop"
    on "$1" "$(guide monitor-and-run-as-a-service 'enable --now ringgossip
')"
}

backups() { find /disk/[CDE]/data/replicas/games -name selfplay.db 2>/dev/null | sort; }
has_backups() { [ "$(backups | wc -l)" = "$1" ]; }

machine A 1
machine B 2

claim "the guide installs both services, and one may write below /usr/local"
install_service A "$start"
on A 'ringgossip token -o join.token'
install -o you /disk/A/home/join.token /kit/selfplay.py /disk/B/home
on B 'sudo install -d -o you /usr/local/models'
install_service B "${join/.\/checkpoints//usr/local/models}"
on A 'head -c 1000000 /dev/urandom > checkpoints/policy.pth'
await cmp /disk/A/home/checkpoints/policy.pth /disk/B/top/usr/local/models/policy.pth

claim "a reload fails for a broken node.yaml, and applies a good one"
pid=$(on A 'systemctl show -P MainPID ringgossip')
for broken in 'drain_seconds: [' 'drain_second: 50'; do
    on A "echo '$broken' > node.yaml"
    fails on A 'sudo systemctl reload ringgossip'
done
on A 'echo "drain_seconds: 50" > node.yaml; sudo systemctl reload ringgossip'
await on A 'sudo journalctl -u ringgossip | grep "reloaded: drain_seconds"'
[ "$(on A 'systemctl show -P MainPID ringgossip')" = "$pid" ]
on A 'rm node.yaml; sudo systemctl reload ringgossip'
on B 'sudo systemctl reload ringgossip'

claim "the unit keeps trying until its address is there"
on B 'echo "listen: 10.77.0.22:7946" > node.yaml
    printf "[Service]\nRestartSec=0.1\n" | sudo systemctl edit --stdin ringgossip'
fails on B 'sudo systemctl restart ringgossip'
await on B 'systemctl show -P NRestarts ringgossip | xargs test 10 -lt'
await on B 'systemctl show -P NRestarts ringgossip | xargs test 21 -lt'
await on B 'ringgossip status 2>&1 | grep "systemctl start ringgossip"'
ip -n B addr add 10.77.0.22/24 dev eth0
await on B 'ringgossip status'

claim "the trainer's reboot moves no database"
player C 3 /disk/A/home/join.token
player D 4 /disk/A/home/join.token
player E 5 /disk/A/home/join.token
for name in C D E; do await test -e "/disk/$name/checkpoints/policy.pth"; done
guide monitor-and-run-as-a-service After=ringgossip.service | on B 'sudo tee /etc/systemd/system/selfplay.service >/dev/null'
on B 'sudo systemctl enable --now selfplay'
await on A 'ls games/*/selfplay.db'
await has_backups 2
before=$(backups)
power_off A
sleep 45  # Even a trainer that will not return gets 30 s.
[ "$(backups)" = "$before" ]
on B 'ringgossip status --json | grep -q holders_awaited'
power_on A
await on A 'ringgossip status'
await on B 'ringgossip members | grep "^A .*alive"'
[ "$(backups)" = "$before" ]

claim "the player's shutdown hands over the last game"
power_off B
await on A 'python /kit/selfplay.py --check selfplay'
