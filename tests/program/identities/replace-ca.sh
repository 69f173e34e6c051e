# Two issuers, a node with a hand-made certificate, and hosts that join with a token. `ssh`, `scp`, `systemctl`, `soon`
# and `new_host` are defined before this script. The directory `manual` has the blocks of "Replacing the CA".
trap 'touch over; kill $(cat at/*/pid) 2> /dev/null || true; wait' EXIT

# Starts a host. The third argument has further settings.
boot() {
    printf 'bind = "%s"\nseeds = ["%s", "%s"]\n%s\n' "$2" "$n3_at" "$n1_at" "$3" >> "at/$1/nodosum.toml"
    ssh "root@$1" systemctl enable --now nodosum
}
name_of() { ssh "root@$1" nodosum status | awk '$1 == "node" { print $2 }'; }
address_of() { ssh "root@$1" nodosum status | awk '$1 == "address" { print $2 }'; }
is_connected() { ssh root@n1 nodosum conns --status established -o name | grep -x "$(name_of "$1")"; }

join() {
    new_host "$1"
    install -m 600 token "at/$1/token"
    boot "$1" 127.0.0.1:0 'token_file = "token"'
    soon is_connected "$1"
}

ask() {
    if ssh "root@$1" nodosum request --to "$2" --app echo --timeout 60s x > /dev/null 2>> failures; then
        echo >> answered
    else
        echo "no answer from $2 to $1" >> failures
    fi
}

keep_asking() {
    until [ -e over ]; do
        ask n1 n2; ask n2 n3; ask n3 "$lasting"; ask lasting n1
        sleep 0.1
    done
}

# A host joins, asks, is asked, and leaves after the next one has joined.
come_and_go() {
    local number=0
    until [ -e over ]; do
        number=$((number + 1))
        { flock 9; join "web$number"; echo "web$number" >> joined; } 9> hosts.lock
        ask "web$number" n2; ask n1 "$(name_of "web$number")"
        if [ "$number" -gt 1 ]; then
            ask "web$((number - 1))" n1
            { flock 9; ssh "root@web$((number - 1))" systemctl stop nodosum; } 9> hosts.lock
        fi
        sleep 0.3
    done
}

# The group of hosts stands still while the operator lists them or hands out a token, but not during a round's work.
paused() { { flock 9; "$@"; } 9> hosts.lock; }
list_hosts() { hosts="n1 n2 n3 lasting $(tail -n 1 joined)"; }
has_joined() { [ "$(wc -l < joined)" -ge "$1" ]; }
await_a_join() { soon has_joined $(($(wc -l < joined) + 2)); }

# A host that has left since it was listed cannot reload.
eval "real_$(declare -f systemctl)"
systemctl() { if [ "$1" = reload ]; then (real_systemctl_if_running); else real_systemctl "$@" 9>&-; fi; }
real_systemctl_if_running() {
    local before
    before=$(reloads)
    kill -HUP "$(cat pid)" 2> /dev/null || return 0
    has_reloaded_or_left() { has_reloaded "$before" || [ ! -e sock ]; }
    soon has_reloaded_or_left
}

# The manual: "If it names members instead, give them the round's files and run it again."
round() {
    local code
    for _ in 1 2 3; do
        paused list_hosts
        (set -e; . "manual/$1") & wait $! && code=0 || code=$?
        if [ "$code" != 4 ]; then break; fi
    done
    [ "$code" = 0 ]
    await_a_join
}

rm -r ca
nodosum tls ca create --cluster prod --out ca
nodosum token create --ca ca --prefix web > token
for n in n1 n2 n3; do nodosum tls cert create --ca ca --node $n --out $n && cp $n/* at/$n/tls; done
for n in n1 n2; do cp -r ca at/$n; done
boot n1 "$n1_at" 'ca = "ca"'
boot n2 "$n2_at" 'ca = "ca"'
boot n3 "$n3_at" ''
join lasting
lasting=$(name_of lasting)
# This host is off during the rounds.
join away
ssh root@away systemctl stop nodosum
cp -p token token0
for n in n1 n2 n3 lasting; do ssh root@$n nodosum wait --members 4 --connected 3 --timeout 60s; done

touch failures joined
keep_asking & asking=$!
come_and_go & coming=$!
await_a_join

. manual/begin
paused . manual/token1
cp -p token token1
round round1
round round2
paused . manual/token3
round round3
cp ca/ca.pem both.pem
cp -r ca old
. manual/end

# The connections from before round 2 are gone when the new gossip key is there, or soon after.
has_new_key() { [ "$(nodosum keys list --no-header | wc -l)" -gt 1 ]; }
soon has_new_key
await_a_join
touch over
wait $asking
wait $coming
cat failures >&2
[ ! -s failures ]

list_hosts
for n in $hosts; do
    ssh root@$n nodosum config check nodosum.toml 2> warnings
    [ ! -s warnings ]
    ssh root@$n systemctl restart nodosum
    ssh root@$n nodosum wait --members 5 --connected 4 --timeout 60s
done

# The holders of the old CA try every member. They trust both CAs, so only the members can keep them out.
seeds=$(for n in $hosts; do address_of $n; done | paste -sd,)
is_refused() {
    local code=0
    timeout 60 nodosum run --bind 127.0.0.1:0 --admin refused.sock --seed "$seeds" "$@" || code=$?
    [ "$code" = 5 ]
}
nodosum tls cert create --ca old --node expired --out expired --valid-for 1s
nodosum token create --ca old --prefix thief > token2
mkdir trusting && cp both.pem trusting/ca.pem
for old_token in token0 token1 token2; do is_refused --token-file $old_token --tls-dir trusting; done
has_expired() { nodosum tls inspect expired | grep 'expired .* ago'; }
soon has_expired
is_refused --tls-dir expired

new_host thief
nodosum tls cert create --ca old --node n3 --out at/thief/tls
boot thief 127.0.0.1:0 ''
cp both.pem at/away/tls/ca.pem
ssh root@away systemctl enable --now nodosum
for n in thief away; do
    if ssh root@$n nodosum join ${seeds//,/ } --timeout 20s; then exit 1; fi
    [ "$(ssh root@$n nodosum conns --status established -o name | wc -l)" = 0 ]
done
nodosum tls status --round 3 --to ca 2>&1 | grep 'complete on 5 members'

echo "$(wc -l < answered) requests, none failed; $(wc -l < joined) hosts came and went" >&2
