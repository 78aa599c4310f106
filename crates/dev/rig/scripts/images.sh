# Builds the images of the tests from this host's Debian packages, in the rig's directory. $1 is the repository, and $2
# the archive of Pollux's own image. Those of Redis and PostgreSQL have the names and the interface of the official ones.
set -eu
umask 022
repository=$1
mkdir -p images

# Starts the root directory $root with a shell.
start_image() {
    root=images/$1
    mkdir -p $root/bin $root/etc $root/usr/local/bin $root/var $root/run
    mkdir -m 1777 $root/tmp
    ln -s /run $root/var/run
    cp "$(command -v busybox)" $root/bin
    for applet in $(busybox --list | grep -vx busybox); do ln -s busybox "$root/bin/$applet"; done
    printf 'root:x:0:0::/:/bin/sh\n%s:x:999:999::/:/bin/sh\n' "$1" > $root/etc/passwd
    # The container's user cannot read this file, as in most images.
    install -m 600 /dev/null $root/etc/shadow
}

add_libraries_of() {
    ldd "$@" | awk '$2 == "=>" { print $3 } $1 ~ /ld-linux/ { print $1 }' | sort -u | xargs cp --parents -L -t $root
}

# Packs $root as the image $1 with the configuration $2, and puts its manifest and its configuration in the registry.
finish_image() {
    "$repository/packaging/oci-image" $root "$2" $root.tar "$1"
    name=${1#*/}
    directory=registry/v2/${name%:*}
    mkdir -p "$directory/manifests" "$directory/blobs"
    manifest=$(tar -xOf $root.tar index.json | grep -o 'sha256:[0-9a-f]*')
    tar -xOf $root.tar "blobs/sha256/${manifest#*:}" > "$directory/manifests/${name#*:}"
    config=$(grep -o 'sha256:[0-9a-f]*' "$directory/manifests/${name#*:}" | head -n 1)
    tar -xOf $root.tar "blobs/sha256/${config#*:}" > "$directory/blobs/$config"
    rm -r $root
}

start_image pause
finish_image rig.test/pause:1 '{"Entrypoint":["/bin/sleep","2147483647"]}'

start_image busybox
finish_image docker.io/library/busybox:1 '{"Cmd":["sh"],"Env":["PATH=/bin"]}'

start_image redis
# This program is the server if it has that name.
cp "$(command -v redis-check-rdb)" $root/usr/local/bin/redis-server
cp "$(command -v redis-cli)" $root/usr/local/bin
add_libraries_of $root/usr/local/bin/*
printf '#!/bin/sh\nexec "$@"\n' | install /dev/stdin $root/usr/local/bin/docker-entrypoint.sh
mkdir -m 777 $root/data
finish_image docker.io/library/redis:7 '{"Entrypoint":["docker-entrypoint.sh"],"Cmd":["redis-server"],
    "Env":["PATH=/usr/local/bin:/bin"],"WorkingDir":"/data","Volumes":{"/data":{}}}'

start_image postgres
home=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)
home=${home%/bin}
cp -r --parents -L -t $root "$home/bin/postgres" "$home/bin/initdb" "$home/lib/plpgsql.so" "$home/lib/dict_snowball.so" \
    "/usr/share/postgresql/${home##*/}/"
rm -r $root/usr/share/postgresql/*/extension/* $root/usr/share/postgresql/*/man
cp --parents -t $root "/usr/share/postgresql/${home##*/}/extension/"plpgsql*
mkdir -p $root/usr/share/zoneinfo
add_libraries_of "$home/bin/postgres" "$home/bin/initdb"
install /dev/stdin $root/usr/local/bin/docker-entrypoint.sh << 'END'
#!/bin/sh
set -eu
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    echo "$POSTGRES_PASSWORD" > /tmp/password
    initdb --pwfile /tmp/password
    echo "host all all all password" >> "$PGDATA/pg_hba.conf"
    printf "listen_addresses = '*'\nunix_socket_directories = '/tmp'\n" >> "$PGDATA/postgresql.conf"
fi
chmod 700 "$PGDATA"
exec "$@"
END
finish_image docker.io/library/postgres:15 '{"Entrypoint":["docker-entrypoint.sh"],"Cmd":["postgres"],
    "Env":["PATH=/usr/local/bin:/bin:'"$home"'/bin"],"StopSignal":"SIGINT"}'

cp "$2" images/pollux.tar
tar -xf "${2%/*}"/kubectl-pollux-*.tar.gz

# The next version has another runner: a byte of padding differs in the header of each embedded ELF file.
root=images/next
mkdir -p $root
manifest=$(tar -xOf "$2" index.json | grep -o 'sha256:[0-9a-f]*')
layer=$(tar -xOf "$2" "blobs/sha256/${manifest#*:}" | grep -o 'sha256:[0-9a-f]*' | tail -n 1)
tar -xOf "$2" "blobs/sha256/${layer#*:}" > $root.tar
tar -xpf $root.tar -C $root
perl -0777 -pi -e 's/(?<=.)(\x7fELF\x02\x01\x01[\x00\x03]\x00{7})\x00(?=[\x02\x03]\x00>\x00)/$1\x01/gs' $root/usr/bin/pollux
"$repository/packaging/oci-image" $root '{"User":"65532:65532"}' $root.tar docker.io/library/pollux:next
rm -r $root
