//! The root file systems: Debian's, in which the clients run, and a small one for each server. They are kept in the
//! image cache.

use super::rows::{Program, SERVER_FUNCTIONS};
use super::shell;
use anyhow::{Context, Result};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

const JOBS_SOURCE: &str = include_str!("jobs.c");

/// Prints `$PATHS`, the files that every server needs, and the libraries of all of them.
const LIST_FILES: &str = r#"paths=$(echo $PATHS /etc /usr/bin/sh /usr/bin/setpriv /usr/bin/cp /usr/bin/rm /usr/bin/mkdir /usr/bin/chown)
libraries=$(find -L $paths -type f \( -name '*.so*' -o -perm -100 \) ! -path '/etc/*' -exec ldd {} + 2>/dev/null |
    grep -o '/[^ ]* (' | grep -vF /../ | tr -d '(' | sed 's,^/lib,/usr/lib,' | sort -u)
ls -d /bin /lib /lib64 /sbin $paths $libraries; realpath $paths $libraries"#;

const BUILD: &str = r#"mkdir "$NEW"; mount -t tmpfs -o mode=755 root "$NEW"; cd "$NEW"
chroot "$DEBIAN" sh -c "$LIST_FILES" | sort -u | sed 's,^/,,' | tar -C "$DEBIAN" -cT - --hard-dereference | tar -x
mkdir -p data dev proc run; mkdir -m 1777 tmp
printf %s "$JOBS_SOURCE" | cc -O2 -static -pthread -x c -o jobs -
built=$(mktemp -d -p "$DEBIAN/tmp"); chroot "$DEBIAN" sh -ec "cd ${built#"$DEBIAN"}; $COMPILE"; cp -r "$built/." .; rm -r "$built"
mount --rbind /dev dev; mount --make-rslave dev; chroot . sh -ec "$SETUP"; umount -l dev
tar -cf "$ARCHIVE.$$" .; mv "$ARCHIVE.$$" "$ARCHIVE"; cd /; umount -l "$NEW"; rmdir "$NEW""#;

/// The unpacked Debian root.
pub struct Roots {
    pub debian: PathBuf,
}

impl Roots {
    /// Unpacks the `archive` of the Debian root if necessary, and mounts `/dev` and `/proc` in it.
    pub fn prepare(archive: &Path) -> Result<Self> {
        let cache = archive.ancestors().nth(2).context("cannot find the image cache")?;
        let debian = cache.join("bench").join(archive.file_stem().unwrap_or_default());
        let unpack = r#"[ -d "$ROOT" ] || { mkdir -p "$ROOT.$$"; tar -C "$ROOT.$$" -xf "$ARCHIVE"; mv -T "$ROOT.$$" "$ROOT"; }
            mount --rbind /dev "$ROOT/dev"; mount -t proc proc "$ROOT/proc""#;
        shell(unpack, &[("ROOT", &debian), ("ARCHIVE", archive)])?;
        Ok(Self { debian })
    }

    /// Returns the archive of `program`'s root. `scratch` is a directory for temporary files.
    pub fn archive(&self, program: &Program, scratch: &Path) -> Result<PathBuf> {
        let mut hasher = DefaultHasher::new();
        let setup = format!("{SERVER_FUNCTIONS}\n{}", program.setup);
        [program.paths, program.source, program.build, &setup, JOBS_SOURCE, LIST_FILES, BUILD].hash(&mut hasher);
        let archive = self.debian.with_added_extension(format!("{:016x}.tar", hasher.finish()));
        if !archive.exists() {
            let paths = [("NEW", &*scratch.join("new")), ("DEBIAN", &self.debian), ("ARCHIVE", &archive)];
            let texts = [
                ("PATHS", program.paths),
                ("SOURCE", program.source),
                ("COMPILE", program.build),
                ("SETUP", &setup),
                ("LIST_FILES", LIST_FILES),
                ("JOBS_SOURCE", JOBS_SOURCE),
            ];
            let variables = [&paths[..], &texts.map(|(name, text)| (name, Path::new(text)))].concat();
            shell(BUILD, &variables).context("cannot build the server's root file system")?;
        }
        Ok(archive)
    }
}
