//! What one host tells another so that it can use the cluster's store: the location, the keys of the servers, and the
//! files that etcd needs.

use crate::host::config::HostDir;
use pollux_api::StoreAccess;
use pollux_arbiter::{Epoch, Location};
use pollux_store::StoreUrl;
use pollux_store::etcd::EtcdUrl;
use pollux_trust::{KnownPeers, Peer, Role, Trust, TrustError};
use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

/// Describes the store at `location` for another host.
pub(crate) fn describe(dir: &HostDir, location: &Location) -> io::Result<StoreAccess> {
    let url: StoreUrl = location.url.parse().map_err(io::Error::other)?;
    let is_server = |peer: &&Peer| peer.has_any_role(&[Role::Witness]) || url.host() == Some(&peer.name);
    let known = dir.trust().known_peers().map_err(io::Error::other)?;
    let servers = known.peers().iter().filter(is_server).map(Peer::to_string).collect();
    Ok(StoreAccess { epoch: location.epoch.0, url: location.url.clone(), servers, files: read_files(&location.url)? })
}

/// Saves the keys and files of `access`. Returns the location with the paths of this host.
pub(crate) fn install(dir: &HostDir, access: &StoreAccess) -> io::Result<Location> {
    trust_servers(&dir.trust(), &access.servers).map_err(io::Error::other)?;
    Ok(Location { epoch: Epoch(access.epoch), url: save_files(dir, &access.url, &access.files)? })
}

fn etcd_location(store: &str) -> Option<EtcdUrl> {
    match store.parse() {
        Ok(StoreUrl::Etcd(location)) => Some(location),
        _ => None,
    }
}

/// Reads the TLS files that a host needs to connect to the store.
fn read_files(store: &str) -> io::Result<BTreeMap<String, String>> {
    let location = etcd_location(store);
    let read = |(name, path): (&str, &Path)| {
        let with_path = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        Ok((name.to_owned(), fs::read_to_string(path).map_err(with_path)?))
    };
    location.iter().flat_map(EtcdUrl::files).map(read).collect()
}

/// Saves the store's TLS files in the host's directory with mode 0600. Returns the store's URL with their new
/// paths.
fn save_files(dir: &HostDir, store: &str, files: &BTreeMap<String, String>) -> io::Result<String> {
    let Some(location) = etcd_location(store) else { return Ok(store.into()) };
    if files.is_empty() {
        return Ok(store.into());
    }
    // The URL must not depend on the daemon's working directory.
    let host_dir = std::path::absolute(dir.path())?;
    let mut saved_paths = BTreeMap::new();
    for (name, path) in location.files() {
        let Some(text) = files.get(name) else { continue };
        let saved = host_dir.join(format!("etcd.{name}"));
        pollux_fs::replace(&saved, 0o600, text.as_bytes())?;
        saved_paths.insert(path.to_owned(), saved);
    }
    let location = location.clone().map_files(|path| saved_paths.get(path).cloned().unwrap_or_else(|| path.into()));
    Ok(StoreUrl::Etcd(location).to_string())
}

fn trust_servers(trust: &Trust, lines: &[String]) -> Result<(), TrustError> {
    let own_key = trust.key()?;
    trust.update_known(|known| {
        for peer in lines.join("\n").parse::<KnownPeers>()?.peers().iter().filter(|peer| peer.key != own_key) {
            // The name is only a local label, and must not replace another peer's entry.
            known.add(Peer { name: known.unique_name(&peer.name, &peer.key), ..peer.clone() })?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn joining_host_receives_the_store_files() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().expect("create a temporary directory"));
        let file = |name: &str| first.path().join(name).display().to_string();
        for name in ["ca.pem", "own.pem", "own.key"] {
            fs::write(file(name), name).unwrap();
        }
        let [ca, cert, key] = ["ca.pem", "own.pem", "own.key"].map(file);
        let store = format!("etcd:a:2379/pollux?ca={ca}&cert={cert}&key={key}");
        let dir = HostDir(second.path().into());
        let saved_url = save_files(&dir, &store, &read_files(&store).expect("read the TLS files")).unwrap();
        let location = etcd_location(&saved_url).expect("parse the URL");
        assert_eq!(location.endpoints, ["a:2379"]);
        for ((name, path), text) in location.files().iter().zip(["ca.pem", "own.pem", "own.key"]) {
            assert!(path.starts_with(second.path()), "{name}");
            assert_eq!(fs::read_to_string(path).unwrap(), text);
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600, "{name}");
        }
        fs::remove_file(file("own.key")).unwrap();
        assert!(read_files(&store).expect_err("the key file is missing").to_string().contains("own.key"));
        assert_eq!(save_files(&dir, "/srv/pollux", &BTreeMap::new()).expect("accept a directory store"), "/srv/pollux");
    }
}
