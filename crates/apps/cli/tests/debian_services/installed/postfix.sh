useradd -m sender; useradd -m reader
postfix start
step() {
    echo "Subject: mail $N" | gosu sender sendmail reader || return
    until grep -qsx "Subject: mail $N" /var/mail/reader; do sleep 0.02; done
    grep -c '^Subject: mail' /var/mail/reader
}
