//! The names of images, in Docker's syntax and with its defaults.

use crate::RegistryError;
use oci_spec::distribution::Reference;
use std::fmt;
use std::str::FromStr;

/// The registry of a name that has none.
pub(crate) const DOCKER_HUB: &str = "docker.io";

/// `[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`. Without a tag and a digest, the tag is `latest`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ImageName(pub(crate) Reference);

impl ImageName {
    /// The name without its tag and digest, and without the parts that are defaults.
    #[must_use]
    pub fn repository(&self) -> String {
        let (registry, path) = (self.0.registry(), self.0.repository());
        let looks_like_host = |(first, _): (&str, &str)| first.contains('.') || first == "localhost";
        if registry != DOCKER_HUB || path.split_once('/').is_some_and(looks_like_host) {
            return format!("{registry}/{path}");
        }
        path.strip_prefix("library/").filter(|name| !name.contains('/')).unwrap_or(path).into()
    }

    /// The digest, as `sha256:HEX`.
    #[must_use]
    pub fn digest(&self) -> Option<&str> {
        self.0.digest()
    }
}

impl FromStr for ImageName {
    type Err = RegistryError;

    fn from_str(text: &str) -> Result<Self, RegistryError> {
        let invalid = |cause: String| RegistryError::InvalidName { name: text.into(), cause };
        let reference: Reference = text.parse().map_err(|error| invalid(format!("{error}")))?;
        match reference.digest() {
            Some(digest) if !digest.starts_with("sha256:") => Err(invalid("only SHA-256 digests are supported".into())),
            _ => Ok(Self(reference)),
        }
    }
}

/// Writes the shortest form. A digest replaces the tag, which it overrides.
impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.digest() {
            Some(digest) => write!(f, "{}@{digest}", self.repository()),
            None => write!(f, "{}:{}", self.repository(), self.0.tag().unwrap_or("latest")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_form_names_the_same_image() {
        for (text, short) in [
            ("redis", "redis:latest"),
            ("docker.io/library/redis:7", "redis:7"),
            ("library/a/b:1", "library/a/b:1"),
            ("docker.io/a.b/c:1", "docker.io/a.b/c:1"),
            ("localhost:5000/app", "localhost:5000/app:latest"),
        ] {
            let name: ImageName = text.parse().expect(text);
            assert_eq!(name.to_string(), short);
            assert_eq!(short.parse::<ImageName>().expect(short), name);
        }
        let sha512 = format!("redis@sha512:{}", "0".repeat(128));
        assert!(
            ["", "Redis", "a b", "a:", "a@sha256:0", "a/../b", &sha512]
                .iter()
                .all(|text| text.parse::<ImageName>().is_err())
        );
    }
}
