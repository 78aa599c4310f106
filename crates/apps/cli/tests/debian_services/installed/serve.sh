# Ends the scripts that define `step`, which makes one request with the service's own client and prints a counter.
# `$N` counts the requests.
declare -f step > front
echo 'while read -r; do N=$((N + 1)); step < /dev/null || echo failed; done' >> front
exec tini -- socat TCP4-LISTEN:$PORT,bind=$ADDRESS,fork,nodelay 'EXEC:bash front'
