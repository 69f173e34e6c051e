#!/bin/sh
# Draws the pictures of the documents: what `nodosum top` shows, and the status page in a browser,
# of a cluster of six that has lost one.
#
#   ./run pictures                          installs Chromium, builds the program, and comes here
#   docs/img/draw.sh target/debug/nodosum   with a program that is there
#
# The cluster runs on loopback for a minute, so that the lines have something to show, in a directory of
# its own that is removed at the end. Letters are those of the machine's fonts (Debian: fonts-noto-core).
set -eu
nodosum=$(realpath "${1:?which program? For instance target/debug/nodosum}")
images=$(dirname "$(realpath "$0")")
browser=
for name in chromium chromium-browser google-chrome; do
    [ -n "$browser" ] || browser=$(command -v $name || true)
done
[ -n "$browser" ] || { echo "error: no Chromium is installed (Debian: chromium)" >&2; exit 5; }
dir=$(mktemp -d)
pids=
trap 'kill $pids 2>/dev/null || true; rm -rf "$dir"' EXIT
trap 'exit 130' INT TERM
cd "$dir"

# What a node wrote to its file of ports.
address() {
    sed "s/.*\"$2\":\"\([^\"]*\)\".*/\1/" "$1.json"
}

"$nodosum" tls ca create --cluster shop --out ca >/dev/null 2>&1
seed=
for node in n1 n2 n3 n4 n5 n6; do
    "$nodosum" tls cert create --ca ca --node $node --out $node >/dev/null 2>&1
    case $node in n1 | n2) tag=role=web ;; *) tag=role=store ;; esac
    # shellcheck disable=SC2086  # two words, or none
    "$nodosum" run --tls-dir $node --bind 127.0.0.1:0 --http 127.0.0.1:0 --admin $node.sock --ports-file $node.json \
        --tag $tag $seed 2>/dev/null &
    pids="$pids $!"
    last=$!
    until [ -s $node.json ]; do sleep 0.1; done
    seed=${seed:-"--seed $(address n1 quic)"}
done
"$nodosum" wait --members 6 --connected 5 --timeout 60s --admin n1.sock
page=http://$(address n1 http)/debug/quic
for peer in n2 n3 n4 n5; do
    # Each peer more than the one before.
    payload=$(seq $((${peer#n} * 100)))
    (while "$nodosum" request --to $peer --app echo "$payload" --admin n1.sock; do sleep 0.2; done) >/dev/null 2>&1 &
    pids="$pids $!"
done
sleep 40
kill -9 "$last"
until "$nodosum" members n6 --status dead -o name --admin n1.sock >/dev/null 2>&1; do sleep 0.5; done
sleep 20

# Without its sandbox, which root cannot have: it sees nothing but this page.
"$browser" --headless --no-sandbox --disable-gpu --hide-scrollbars --no-first-run --user-data-dir="$dir/browser" \
    --disable-background-networking --disable-component-update --disable-dev-shm-usage \
    --no-proxy-server '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' \
    --blink-settings=preferredColorScheme=1 --window-size=1280,1420 \
    --virtual-time-budget=2500 --screenshot="$images/page-light.png" "$page" 2>/dev/null

"$nodosum" top -b -n 3 -d 1 --color always --admin n1.sock > looks
# The last look, and each colour as a part of a line.
awk -v RS= 'END { print }' looks | sed '/^$/d' | awk '
BEGIN {
    colour[1] = "font-weight=\"bold\""; colour[2] = "fill=\"#8b949e\""; colour[32] = "fill=\"#3fb950\""
    colour[33] = "fill=\"#d29922\""; colour["1;32"] = "fill=\"#3fb950\" font-weight=\"bold\""
    colour["1;31"] = "fill=\"#f85149\" font-weight=\"bold\""
}
{
    gsub(/&/, "\\&amp;"); gsub(/</, "\\&lt;"); gsub(/>/, "\\&gt;")
    plain = $0; gsub(/\033\[[0-9;]*m/, "", plain); if (length(plain) > widest) widest = length(plain)
    line = $0; out = ""
    while (match(line, /\033\[[0-9;]*m/)) {
        code = substr(line, RSTART + 2, RLENGTH - 3)
        out = out substr(line, 1, RSTART - 1) (code == "0" ? "</tspan>" : "<tspan " colour[code] ">")
        line = substr(line, RSTART + RLENGTH)
    }
    text[NR] = out line
}
END {
    width = widest * 8.43 + 32; height = NR * 20 + 28
    printf "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"%d\" height=\"%d\" role=\"img\" aria-label=\"nodosum top\">\n", width, height
    print "<rect width=\"100%\" height=\"100%\" rx=\"8\" fill=\"#0d1117\"/>"
    print "<g font-family=\"ui-monospace, SFMono-Regular, Menlo, Consolas, monospace\" font-size=\"14\" fill=\"#e6edf3\">"
    for (i = 1; i <= NR; i++)
        printf "<text x=\"16\" y=\"%d\" xml:space=\"preserve\">%s</text>\n", i * 20 + 10, text[i]
    print "</g>\n</svg>"
}' > "$images/top.svg"
