//! The names of images, in Docker's syntax and with its defaults.
//!
//! Source: the grammar of `github.com/distribution/reference`.

use std::fmt;

/// The registry of a name that has none.
pub(crate) const DOCKER_HUB: &str = "docker.io";
/// The host that serves [`DOCKER_HUB`].
pub(crate) const DOCKER_HUB_HOST: &str = "index.docker.io";
const DEFAULT_TAG: &str = "latest";
/// The limit for the registry and the repository together.
const MAX_NAME_BYTES: usize = 255;
const MAX_TAG_BYTES: usize = 128;

/// `[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`. Without a tag and a digest, the tag is `latest`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ImageName {
    /// `HOST[:PORT]`.
    pub(crate) registry: String,
    /// The repository within the registry, such as `library/redis`.
    pub(crate) path: String,
    version: Version,
}

/// A digest overrides a tag, so only one of them is kept.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Version {
    Tag(String),
    Digest(String),
}

impl ImageName {
    /// Parses a name. The error is the cause.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest)),
            None => (text, None),
        };
        // A colon before a slash starts the registry's port.
        let (name, tag) = match rest.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, tag),
            _ => (rest, DEFAULT_TAG),
        };
        let (registry, path) = match name.split_once('/') {
            Some((DOCKER_HUB_HOST, path)) => (DOCKER_HUB, path),
            Some((first, path)) if names_a_registry(first) => (first, path),
            _ => (DOCKER_HUB, name),
        };
        if !is_registry(registry) {
            return Err("the registry is not HOST or HOST:PORT");
        }
        if !path.split('/').all(is_path_component) {
            return Err("a repository has lowercase letters and digits, separated by '/', '.', '_' or '-'");
        }
        let is_official = registry == DOCKER_HUB && !path.contains('/');
        let path = if is_official { format!("library/{path}") } else { path.to_owned() };
        if registry.len() + 1 + path.len() > MAX_NAME_BYTES {
            return Err("it has more than 255 characters before the tag");
        }
        if !is_tag(tag) {
            return Err("a tag has 1 to 128 letters, digits, '_', '.' and '-', and starts with none of the last two");
        }
        let version = match digest {
            Some(digest) if is_sha256_digest(digest) => Version::Digest(digest.into()),
            Some(_) => return Err("only SHA-256 digests are supported, as sha256: and 64 hexadecimal digits"),
            None => Version::Tag(tag.into()),
        };
        Ok(Self { registry: registry.into(), path, version })
    }

    /// The name without its tag and digest, and without the parts that are defaults.
    #[must_use]
    pub fn repository(&self) -> String {
        let starts_like_a_registry = self.path.split_once('/').is_some_and(|(first, _)| names_a_registry(first));
        if self.registry != DOCKER_HUB || starts_like_a_registry {
            return format!("{}/{}", self.registry, self.path);
        }
        self.path.strip_prefix("library/").filter(|name| !name.contains('/')).unwrap_or(&self.path).into()
    }

    /// The digest, as `sha256:HEX`.
    #[must_use]
    pub fn digest(&self) -> Option<&str> {
        match &self.version {
            Version::Digest(digest) => Some(digest),
            Version::Tag(_) => None,
        }
    }

    /// The tag, unless the name has a digest.
    pub(crate) fn tag(&self) -> Option<&str> {
        match &self.version {
            Version::Tag(tag) => Some(tag),
            Version::Digest(_) => None,
        }
    }
}

/// Whether the first component of a name is a registry, and not part of a repository on Docker Hub.
fn names_a_registry(component: &str) -> bool {
    component.contains(['.', ':']) || component == "localhost"
}

fn is_registry(text: &str) -> bool {
    let (host, port) = text.split_once(':').unwrap_or((text, "0"));
    let is_label = |label: &str| {
        let has_valid_bytes = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        has_valid_bytes && !label.is_empty() && !label.starts_with('-') && !label.ends_with('-')
    };
    host.split('.').all(is_label) && !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit())
}

/// Lowercase letters and digits, with `.`, `_`, `__` or any number of `-` between them.
fn is_path_component(text: &str) -> bool {
    let is_alphanumeric = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let is_separator = |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-');
    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.split(is_alphanumeric).all(is_separator)
}

fn is_tag(text: &str) -> bool {
    let has_valid_bytes = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    has_valid_bytes && (1..=MAX_TAG_BYTES).contains(&text.len()) && !text.starts_with(['.', '-'])
}

fn is_sha256_digest(text: &str) -> bool {
    let Some(digits) = text.strip_prefix("sha256:") else { return false };
    digits.len() == 64 && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Writes the shortest form.
impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.version {
            Version::Digest(digest) => write!(f, "{}@{digest}", self.repository()),
            Version::Tag(tag) => write!(f, "{}:{tag}", self.repository()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_the_defaults_of_docker() {
        let digest = format!("sha256:{}", "f".repeat(64));
        for (text, registry, path, short) in [
            ("redis", "docker.io", "library/redis", "redis:latest"),
            ("docker.io/library/redis:7", "docker.io", "library/redis", "redis:7"),
            ("index.docker.io/redis:Up_1.x-y", "docker.io", "library/redis", "redis:Up_1.x-y"),
            ("library/a/b:1", "docker.io", "library/a/b", "library/a/b:1"),
            ("docker.io/a.b/c:1", "docker.io", "a.b/c", "docker.io/a.b/c:1"),
            ("test.com:5000", "docker.io", "library/test.com", "test.com:5000"),
            ("localhost/app", "localhost", "app", "localhost/app:latest"),
            ("localhost:5000/app", "localhost:5000", "app", "localhost:5000/app:latest"),
            ("xn--n3h.com/a--b/c__d.e_f:1", "xn--n3h.com", "a--b/c__d.e_f", "xn--n3h.com/a--b/c__d.e_f:1"),
            (&format!("test:5000/repo:tag@{digest}"), "test:5000", "repo", &format!("test:5000/repo@{digest}")),
        ] {
            let name = ImageName::parse(text).expect(text);
            assert_eq!([&*name.registry, &name.path, &name.to_string()], [registry, path, short]);
            assert_eq!(ImageName::parse(short), Ok(name));
        }
    }

    #[test]
    fn invalid_names_are_refused() {
        let long = ["a".repeat(256), format!("a:{}", "b".repeat(129)), format!("a@sha512:{}", "0".repeat(128))];
        let short = ["", "Redis", "a b", "a:", "a:-b", ":b", "a@", "a@sha256:0", "a/../b", "a//b", "a/", "a___b", "a-"];
        let registries = ["-a.b/c", "a..b/c", "a.b:/c", "a.b:x/c", "a_b.c/d", "user@a.b/c", "a.b?x/c"];
        for text in long.iter().map(String::as_str).chain(short).chain(registries) {
            assert!(ImageName::parse(text).is_err(), "{text}");
        }
    }
}
