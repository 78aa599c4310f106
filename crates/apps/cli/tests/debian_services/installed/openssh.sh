useradd -m -s /bin/bash admin; echo 'admin ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/admin
setpriv --reuid admin --regid admin --init-groups --reset-env sh -ec '
    ssh-keygen -q -t ed25519 -N "" -f ~/.ssh/id_ed25519; cp ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys'
# A file capability must let a user read what only root may.
cp /usr/bin/wc wc; setcap cap_dac_read_search+ep wc
service ssh start
step() {
    gosu admin ssh -q -tt -o StrictHostKeyChecking=no localhost \
        '! test -r /root && sudo sh -c "echo >> /root/logins" && /tmp/wc -l /root/logins' | cut -d ' ' -f 1
}
