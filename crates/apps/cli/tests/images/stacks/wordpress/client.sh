# A record is an upload: a row in MariaDB, and a file that PHP writes and nginx serves.
call() {
    request /xmlrpc.php --data-binary "<?xml version='1.0'?><methodCall><methodName>$1</methodName><params>
        <param><value>1</value></param><param><value>admin</value></param><param><value>example</value></param>$2
        </params></methodCall>"
}
ready() { request /wp-admin/install.php | grep -q WordPress; }
install() {
    request '/wp-admin/install.php?step=2' -d 'weblog_title=Blog&user_name=admin&admin_email=admin@example.com' \
        -d 'admin_password=example&admin_password2=example&pw_weak=1' | grep -q 'Success!'
}
write() {
    call wp.uploadFile "<param><value><struct><member><name>name</name><value>record$1.txt</value></member>
        <member><name>type</name><value>text/plain</value></member>
        <member><name>bits</name><value><base64>$(echo "$1" | base64)</base64></value></member></struct></value></param>" |
        grep -q attachment_id
}
records() {
    for path in $(call wp.getMediaLibrary '' | grep -o '/wp-content/uploads/[^<]*' | sort -u); do request "$path"; done
}
setting() { request /setting; }
