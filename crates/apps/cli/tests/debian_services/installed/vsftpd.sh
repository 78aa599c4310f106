useradd -m reader; echo reader:secret | chpasswd
service vsftpd start
step() {
    echo $N > /home/reader/count
    curl -sSf -u reader:secret ftp://localhost/count
}
