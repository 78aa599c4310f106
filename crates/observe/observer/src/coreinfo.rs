//! Parser for the VMCOREINFO page, which the kernel provides for crash dump tools.
//!
//! Any guest program can forge such a page, so `kernel` verifies it before use.
//!
//! Source: Linux, `Documentation/admin-guide/kdump/vmcoreinfo.rst`.

use alloc::string::String;

/// The first bytes of the page.
pub(crate) const PREFIX: &[u8] = b"OSRELEASE=";

#[derive(Clone, Debug, Default)]
pub(crate) struct CoreInfo(String);

impl CoreInfo {
    pub(crate) fn parse(page: &[u8]) -> Self {
        let end = page.iter().position(|byte| *byte == 0).unwrap_or(page.len());
        Self(String::from_utf8_lossy(&page[..end]).into_owned())
    }

    fn find<'a>(&'a self, entry_kind: &str, name: &str) -> Option<&'a str> {
        self.0.lines().find_map(|line| {
            let (key, value) = line.split_once('=')?;
            let entry_name = key.strip_prefix(entry_kind)?.strip_prefix('(')?.strip_suffix(')')?;
            (entry_name == name).then_some(value)
        })
    }

    /// Returns the address in the line `SYMBOL(name)`.
    pub(crate) fn symbol(&self, name: &str) -> Option<u64> {
        u64::from_str_radix(self.find("SYMBOL", name)?, 16).ok()
    }

    /// Returns the value in the line `NUMBER(name)`.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        let text = self.find("NUMBER", name)?;
        match text.strip_prefix("0x") {
            Some(hex) => u64::from_str_radix(hex, 16).ok(),
            None => text.parse::<i64>().ok().map(i64::cast_unsigned),
        }
    }

    pub(crate) fn text(&self) -> &str {
        &self.0
    }

    /// Returns the kernel release, as printed by `uname -r`.
    pub(crate) fn release(&self) -> &str {
        let line = self.0.lines().find_map(|line| line.strip_prefix("OSRELEASE="));
        line.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_symbols_and_ignores_malformed_lines() {
        let text = b"OSRELEASE=6.12\nSYMBOL(a)=ff10\nNUMBER(b)=-2\nSYMBOL(d)=zz\n=\n(\0SYMBOL(e)=1\n";
        let info = CoreInfo::parse(text);
        assert_eq!(info.release(), "6.12");
        assert_eq!([info.symbol("a"), info.symbol("d"), info.symbol("e")], [Some(0xff10), None, None]);
        assert_eq!(info.symbol("b"), None, "a number is not a symbol");
        assert_eq!([info.number("b"), info.number("a")], [Some(2u64.wrapping_neg()), None]);
    }
}
