# Sourced by the Bash scripts that emulate an x86-64 host in QEMU: Debian's kernel, an initramfs, and CPU models.
# The functions need the directory $work, and a function `fail MESSAGE` that exits.
. "$(dirname "${BASH_SOURCE[0]}")/archive.sh"

# The generic virtual CPUs x86-64-v2-AES and x86-64-v3 of Proxmox. Both lack FSGSBASE, and the first also lacks XSAVE.
cpu_v2=qemu64,+aes,+popcnt,+pni,+sse4.1,+sse4.2,+ssse3
# Linux does not boot there without xsaveopt.
cpu_v3=$cpu_v2,+avx,+avx2,+bmi1,+bmi2,+f16c,+fma,+abm,+movbe,+xsave,+xsaveopt

kernel_options="quiet panic=-1 mitigations=off init_on_alloc=0 tsc=reliable no_timer_check"

# Adds the module $1 to the initramfs, after its dependencies. A module without a file is built in.
add_module() {
    local file dependency to=initramfs/modules/${1//-/_}.ko
    file=$(find packages -name "${1//[-_]/[-_]}.ko.xz")
    if [ -z "$file" ] || [ -e "$to" ]; then return; fi
    initramfs/busybox xzcat "$file" > "$to"
    for dependency in $(grep -azoP '^depends=\K.*' "$to" | tr ',\0' '  '); do add_module "$dependency"; done
    echo "${to#initramfs}" >> initramfs/modules/order
}

# Downloads Debian 13's kernel and busybox into the cache, with a private apt state.
download() (
    mkdir "$work/kernel"
    work=$work/kernel
    cd "$work"
    mkdir -p lists/partial initramfs/modules
    uri=${POLLUX_NESTED_MIRROR:-$(. /etc/os-release; [ "$ID" != debian ] || archive_uri "$VERSION_CODENAME")}
    [ -n "$uri" ] || fail 'apt has no Debian source\nhint: set POLLUX_NESTED_MIRROR'
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    echo "deb [arch=amd64 signed-by=$keyring] $uri trixie main" > sources.list
    cat > apt.conf <<END
#clear APT::Update;
Dir { State "$work"; State::status "/dev/null"; Cache "$work"; Etc::sourcelist "$work/sources.list"; };
Dir::Etc::sourceparts "-"; APT::Sandbox::User ""; Acquire::Languages "none"; Acquire::Retries "3";
END
    apt-get -c apt.conf -qq update
    kernel=$(apt-cache -c apt.conf depends linux-image-amd64 | grep -o 'linux-image-[0-9].*')
    apt-get -c apt.conf -qq download "$kernel" busybox-static
    for package in *.deb; do dpkg-deb -x "$package" packages; done
    cp packages/usr/bin/busybox initramfs/
    for module in $modules; do add_module "$module"; done
    rm -rf "$cache/initramfs"
    mv initramfs packages/boot/vmlinuz-* "$cache"
    mv "$cache"/vmlinuz-* "$cache/kernel"
)

# Sets $kernel to the kernel's file, and prepares an initramfs that loads the modules $@.
fetch_kernel() {
    local modules=$*
    local cache=${XDG_CACHE_HOME:-$HOME/.cache}/pollux/nested-${modules// /+}
    mkdir -p "$cache"
    { flock 9; [ -e "$cache/kernel" ] || download >&2; } 9< "$cache"
    kernel=$cache/kernel
    cp -r "$cache/initramfs" "$work/initramfs"
}

# Writes $work/initrd, which loads the modules and then runs the busybox script from the standard input.
write_initrd() {
    cat > "$work/initramfs/init" <<'END'
#!/busybox sh
set -e
/busybox mkdir -p /bin
/busybox --install -s /bin
for module in $(cat /modules/order); do insmod "$module" || [ "$module" = /modules/kvm_amd.ko ]; done
END
    cat >> "$work/initramfs/init"
    chmod +x "$work/initramfs/init"
    (cd "$work/initramfs"; find . | ./busybox cpio -o -H newc > ../initrd 2> /dev/null)
}
