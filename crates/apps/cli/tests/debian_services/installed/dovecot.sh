useradd -m -G mail reader; echo reader:secret | chpasswd
service exim4 start
dovecot
# Exim delivers each mail, and Dovecot counts them for a user who logs in through PAM.
step() {
    echo "Subject: mail $N" | curl -sS --crlf smtp://localhost --mail-from a@localhost --mail-rcpt reader@localhost -T - || return
    until grep -qsx "Subject: mail $N" /var/mail/reader; do sleep 0.02; done
    curl -sS -u reader:secret imap://localhost -X 'STATUS INBOX (MESSAGES)' | tr -dc '0-9\n'
}
