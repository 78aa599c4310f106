//! Extracts the default kernel, initrd and command line from boot loader configurations.
//!
//! Supports the output of Debian's `u-boot-update` and `grub-mkconfig`. Scripts are not evaluated.

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct BootEntry {
    /// Kernel path as written in the configuration.
    pub(crate) kernel: String,
    /// Path of the initial RAM disk.
    pub(crate) initrd: Option<String>,
    pub(crate) command_line: String,
}

/// Returns the default entry of an `extlinux.conf`, which U-Boot also uses.
pub(crate) fn parse_extlinux(text: &str) -> Option<BootEntry> {
    let mut default = None;
    let mut entries: Vec<(String, BootEntry)> = Vec::new();
    for line in text.lines() {
        let Some((key, value)) = line.trim().split_once(char::is_whitespace) else { continue };
        let value = value.trim().to_owned();
        match (key.to_ascii_lowercase().as_str(), entries.last_mut()) {
            ("default", _) => default = Some(value),
            ("label", _) => entries.push((value, BootEntry::default())),
            ("linux" | "kernel", Some((_, entry))) => entry.kernel = value,
            ("initrd", Some((_, entry))) => entry.initrd = Some(value),
            ("append", Some((_, entry))) => entry.command_line = value,
            _ => {}
        }
    }
    entries.retain(|(_, entry)| !entry.kernel.is_empty());
    let chosen = entries.iter().position(|(label, _)| Some(label) == default.as_ref()).unwrap_or(0);
    entries.into_iter().nth(chosen).map(|(_, entry)| entry)
}

/// Returns the first (default) entry of a `grub.cfg` from `grub-mkconfig`.
pub(crate) fn parse_grub(text: &str) -> Option<BootEntry> {
    let mut entry: Option<BootEntry> = None;
    for line in text.lines() {
        let mut words = line.split_whitespace();
        // Strip a device prefix, as in `($root)/boot/…`.
        let path = |word: &str| word.rsplit_once(')').map_or(word, |(_, path)| path).to_owned();
        match (words.next(), &mut entry) {
            (Some("linux" | "linuxefi"), None) => {
                let kernel = path(words.next()?);
                // Drop arguments with variables, which cannot be expanded here.
                let command_line = words.filter(|word| !word.contains('$')).collect::<Vec<_>>().join(" ");
                entry = Some(BootEntry { kernel, initrd: None, command_line });
            }
            (Some("initrd" | "initrdefi"), Some(entry)) => {
                // Any earlier file holds microcode.
                entry.initrd = words.last().map(path);
                break;
            }
            (Some("}"), Some(_)) => break,
            _ => {}
        }
    }
    entry
}

/// Returns the newest `vmlinuz-VERSION`, `vmlinux-VERSION` or `Image` among the `names` in directory
/// `prefix`.
pub(crate) fn newest_kernel(names: &[String], prefix: &str) -> Option<BootEntry> {
    let version = |name: &str| {
        let version = name.strip_prefix("vmlinuz-").or_else(|| name.strip_prefix("vmlinux-"))?;
        // 6.12.9 is older than 6.12.10.
        let numbers = version.split(|c: char| !c.is_ascii_digit()).map(|n| n.parse::<u64>().unwrap_or(0));
        Some((numbers.collect::<Vec<_>>(), version.to_owned()))
    };
    let kernel = names.iter().filter_map(|name| Some((version(name)?, name))).max();
    if let Some(((_, version), name)) = kernel {
        let initrd = [format!("initrd.img-{version}"), format!("initramfs-{version}.img")];
        let initrd = initrd.into_iter().find(|name| names.contains(name));
        return Some(BootEntry {
            kernel: format!("{prefix}/{name}"),
            initrd: initrd.map(|name| format!("{prefix}/{name}")),
            command_line: String::new(),
        });
    }
    let unversioned = names.iter().find(|name| *name == "Image")?;
    Some(BootEntry { kernel: format!("{prefix}/{unversioned}"), ..BootEntry::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(kernel: &str, initrd: &str, command_line: &str) -> BootEntry {
        BootEntry { kernel: kernel.into(), initrd: Some(initrd.into()), command_line: command_line.into() }
    }

    #[test]
    fn extlinux_selects_default_or_first_label() {
        let text = "## generated\ndefault l0r\nmenu title x\n\nlabel l0\n\tmenu label Debian\n\tlinux /boot/vmlinux-6\n\
            \tinitrd /boot/initrd.img-6\n\tfdtdir /usr/lib/\n\tappend root=UUID=1 ro quiet\n\nlabel l0r\n\
            \tlinux /boot/vmlinux-6\n\tinitrd /boot/initrd.img-6\n\tappend root=UUID=1 ro single\n";
        assert_eq!(parse_extlinux(text), Some(entry("/boot/vmlinux-6", "/boot/initrd.img-6", "root=UUID=1 ro single")));
        let first = parse_extlinux(&text.replace("default l0r", "default gone"));
        assert_eq!(first.expect("fall back to the first entry").command_line, "root=UUID=1 ro quiet");
        assert_eq!(parse_extlinux("label a\nappend x\n"), None, "the entry has no kernel");
    }

    #[test]
    fn grub_selects_first_entry_without_variables() {
        let text = "set timeout=5\nmenuentry 'Debian' --class debian {\n\tinsmod gzio\n\techo 'Loading Linux'\n\
            \tlinux\t($root)/boot/vmlinux-6 root=PARTUUID=2 ro $extra console=ttyS0\n\techo x\n\tinitrd\t/boot/initrd.img-6\n}\n\
            menuentry 'old' {\n\tlinux /boot/vmlinux-5\n}\n";
        let expected = entry("/boot/vmlinux-6", "/boot/initrd.img-6", "root=PARTUUID=2 ro console=ttyS0");
        assert_eq!(parse_grub(text), Some(expected));
        assert_eq!(parse_grub("menuentry x {\n}\n"), None);
    }

    #[test]
    fn selects_newest_kernel_and_its_initrd() {
        let names =
            ["vmlinux-6.12.9-a", "vmlinux-6.12.10-a", "initrd.img-6.12.9-a", "initrd.img-6.12.10-a", "config-6"];
        let names = names.map(str::to_owned);
        assert_eq!(
            newest_kernel(&names, "/boot"),
            Some(entry("/boot/vmlinux-6.12.10-a", "/boot/initrd.img-6.12.10-a", ""))
        );
        assert_eq!(newest_kernel(&names[2..], "/boot"), None);
    }
}
