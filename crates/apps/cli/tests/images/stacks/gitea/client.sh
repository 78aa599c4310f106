# A record is a commit to a repository, which PostgreSQL lists.
api() { request "/api/v1$1" -u operator:example-password -H 'Content-Type: application/json' "${@:2}"; }
ready() { request /api/healthz | grep -q pass; }
install() {
    request /user/sign_up -d 'user_name=operator&email=operator@example.com' \
        -d 'password=example-password&retype=example-password' > /dev/null
    api /user/repos -d '{"name": "records", "auto_init": true}' | grep -q clone_url
}
write() { api "/repos/operator/records/contents/record$1" -d "{\"content\": \"$(echo "$1" | base64)\"}" | grep -q '"commit"'; }
records() { request /operator/records/archive/main.tar.gz -L | tar -xzO --wildcards '*/record[0-9]*'; }
setting() { request /robots.txt; }
