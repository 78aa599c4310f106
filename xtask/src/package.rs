//! `cargo xtask package`: builds a Debian package and a tarball in `target/package`, for this host's architecture and C
//! library. Both have the same files. It also builds the container image for Kubernetes, whose programs are static, and
//! adds the Helm chart and the checksums of all files.
//!
//! Sources: Debian Policy, chapters 5, 6 and 12; CycloneDX 1.5.

use crate::ci::{cargo_command, shell};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

/// Installs the files below `tree/usr`, and packs them. `DEBFULLNAME` and `DEBEMAIL` name the package's maintainer.
const SCRIPT: &str = r#"
    umask 022
    out=target/package tree=target/package/tree share=target/package/tree/usr/share
    doc=$share/doc/pollux pollux=$tree/usr/bin/pollux
    install -D -s target/release/pollux $pollux
    install -D -m 644 -t $tree/usr/lib/systemd/system packaging/pollux.service packaging/pollux-witness.service
    install -D -m 644 packaging/pollux.sysusers $tree/usr/lib/sysusers.d/pollux.conf
    install -D -m 644 packaging/pollux.tmpfiles $tree/usr/lib/tmpfiles.d/pollux.conf
    install -D -m 644 packaging/pollux.rules $tree/usr/lib/udev/rules.d/70-pollux.rules
    $pollux completion bash | install -D -m 644 /dev/stdin $share/bash-completion/completions/pollux
    $pollux completion zsh | install -D -m 644 /dev/stdin $share/zsh/vendor-completions/_pollux
    $pollux completion fish | install -D -m 644 /dev/stdin $share/fish/vendor_completions.d/pollux.fish
    mkdir -p $share/man/man1
    $pollux manual $share/man/man1
    install -D -m 644 -t $share/pollux contrib/prometheus/alerts.yaml contrib/grafana/pollux.json docs/reference/openapi.json
    install -D -t $doc/examples contrib/address-hooks/*
    install -m 644 -t $doc $out/copyright $out/sbom.cdx.json

    # With a tilde, a release candidate sorts before its release.
    debian_version=$(echo $version | tr - '~')
    maintainer="${DEBFULLNAME:-The Pollux authors} <${DEBEMAIL:-maintainers@pollux.invalid}>"
    export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2> /dev/null || date +%s)}
    printf 'pollux (%s) unstable; urgency=medium\n\n  * See NEWS.gz.\n\n -- %s  %s\n' \
        "$debian_version" "$maintainer" "$(date -R -d @$SOURCE_DATE_EPOCH)" > $doc/changelog
    cp CHANGELOG.md $doc/NEWS
    gzip -9n $share/man/man1/* $doc/changelog $doc/NEWS
    name=pollux-$version-$(uname -m)
    tar --create --gzip --file $out/$name.tar.gz --directory $tree --owner 0 --group 0 --sort name \
        --mtime @$SOURCE_DATE_EPOCH --transform "s,^usr,$name," usr

    mkdir $out/debian && touch $out/debian/control
    libraries=$(cd $out && dpkg-shlibdeps -O tree/usr/bin/pollux | sed 's/^shlibs:Depends=//')
    [ -n "$libraries" ]
    size=$(du -sk --apparent-size $tree | cut -f1)
    install -D -t $tree/DEBIAN packaging/debian/postinst packaging/debian/prerm packaging/debian/postrm
    sed -e "s|@VERSION@|$debian_version|; s|@ARCHITECTURE@|$(dpkg --print-architecture)|; s|@MAINTAINER@|$maintainer|" \
        -e "s|@SIZE@|$size|; s|@LIBRARIES@|$libraries|" packaging/debian/control > $tree/DEBIAN/control
    (cd $tree && find usr -type f | sort | xargs md5sum > DEBIAN/md5sums)
    dpkg-deb --root-owner-group --build $tree $out
    rm -r $tree $out/debian $out/copyright

    tar --create --gzip --file $out/pollux-$version-chart.tgz --directory packaging/helm --owner 0 --group 0 \
        --mode u=rwX,go=rX --sort name --mtime @$SOURCE_DATE_EPOCH pollux
    (cd $out && sums=$(sha256sum -- *) && echo "$sums" > SHA256SUMS)
    ls $out/*"#;

/// Builds the container image, and the plugin for kubectl and Helm.
/// `pollux` is static, because it runs in the images of users, with any C library or none.
/// The flag affects only the link, so no library is compiled again.
const IMAGE_SCRIPT: &str = r#"
    umask 022
    out=target/package tree=target/package/image
    for program in pollux-operator pollux; do
        cargo rustc --release --locked --package $program --bin $program -- -C target-feature=+crt-static
        install -D -s target/release/$program $tree/usr/bin/$program
    done
    install -D -m 644 -t $tree/etc/ssl/certs /etc/ssl/certs/ca-certificates.crt
    install -D -m 644 $out/image-copyright $tree/usr/share/doc/pollux/copyright
    install -d -m 1777 $tree/tmp
    config='{"User":"65532:65532","Entrypoint":["/usr/bin/pollux"],"Env":["PATH=/usr/bin"]}'
    export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2> /dev/null || date +%s)}
    packaging/oci-image $tree "$config" $out/pollux-$version-image.tar docker.io/library/pollux:$version
    install -D -t $tree/kubectl-pollux $tree/usr/bin/pollux-operator packaging/kubernetes/kubectl-pollux
    install -m 644 -t $tree/kubectl-pollux packaging/kubernetes/plugin.yaml $tree/usr/share/doc/pollux/copyright
    tar --create --gzip --file $out/kubectl-pollux-$version-$(uname -m).tar.gz --directory $tree --owner 0 --group 0 \
        --sort name --mtime @$SOURCE_DATE_EPOCH kubectl-pollux
    rm -r $tree $out/image-copyright"#;

pub(crate) fn cargo_output(root: &Path, args: &str) -> Result<String> {
    let output = cargo_command(root).args(args.split(' ')).output().context("cannot run cargo")?;
    ensure!(output.status.success(), "cannot run cargo {args}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns cargo's metadata of the third-party crates that are linked into the `packages`, given as cargo's flags.
fn linked_crates(root: &Path, packages: &str) -> Result<Vec<Value>> {
    let tree = cargo_output(root, &format!("tree --locked {packages} --edges normal,no-proc-macro --prefix none"))?;
    let linked: BTreeSet<_> = tree.lines().map(|line| line.split(' ').take(2).collect::<Vec<_>>().join(" ")).collect();
    let mut metadata: Value = serde_json::from_str(&cargo_output(root, "metadata --locked --format-version 1")?)?;
    let mut crates: Vec<Value> = serde_json::from_value(metadata["packages"].take())?;
    crates.retain(|package| {
        !package["source"].is_null()
            && linked.contains(&format!("{} v{}", text(&package["name"]), text(&package["version"])))
    });
    Ok(crates)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The software bill of materials.
fn sbom(crates: &[Value]) -> Value {
    let component = |package: &Value| {
        let name = text(&package["name"]);
        let version = text(&package["version"]);
        let licenses = [json!({ "expression": text(&package["license"]).replace('/', " OR ") })];
        json!({ "type": "library", "name": name, "version": version, "purl": format!("pkg:cargo/{name}@{version}"), "licenses": licenses })
    };
    json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": { "component": { "type": "application", "name": "pollux", "version": env!("CARGO_PKG_VERSION") } },
        "components": Vec::from_iter(crates.iter().map(component)),
    })
}

/// Pollux's licence, and the notices that the licences of the linked crates require.
fn copyright(root: &Path, crates: &[Value]) -> Result<String> {
    let mut notices = format!(
        "Pollux is under the MIT licence or the Apache License 2.0, at your option. On Debian, the\n\
         latter is in /usr/share/common-licenses/Apache-2.0.\n\n{}",
        std::fs::read_to_string(root.join("LICENSE-MIT"))?
    );
    notices += "\n== GNU C Library: LGPL-2.1-or-later\n\nOn x86-64, the embedded runner of native workloads is linked \
        statically with this library,\nand so are the programs of the container image.\nOn Debian, its licence is in /usr/share/common-licenses/LGPL-2.1. To use \
        another\nversion of it, build Pollux from its sources.\n";
    let mut seen = BTreeSet::new();
    for own in crates {
        notices += &format!("\n== {} {}: {}\n", text(&own["name"]), text(&own["version"]), text(&own["license"]));
        let directory = Path::new(text(&own["manifest_path"])).with_file_name("");
        let is_notice = |name: &String| {
            ["LICEN", "COPYING", "COPYRIGHT", "NOTICE"].iter().any(|start| name.to_uppercase().starts_with(start))
        };
        let names: BTreeSet<_> = directory
            .read_dir()?
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .filter(is_notice)
            .collect();
        for notice in names.iter().filter_map(|name| std::fs::read_to_string(directory.join(name)).ok()) {
            if !notice.contains("TERMS AND CONDITIONS FOR USE") && seen.insert(notice.clone()) {
                notices += &format!("\n{}\n", notice.trim_end());
            }
        }
    }
    Ok(notices)
}

/// Builds only the container image.
pub(crate) fn build_image(root: &Path) -> Result<()> {
    let out = root.join("target/package");
    std::fs::create_dir_all(&out)?;
    let crates = linked_crates(root, "--package pollux --package pollux-operator")?;
    std::fs::write(out.join("image-sbom.cdx.json"), serde_json::to_vec_pretty(&sbom(&crates))?)?;
    std::fs::write(out.join("image-copyright"), copyright(root, &crates)?)?;
    shell(root, &format!("version={}{IMAGE_SCRIPT}", env!("CARGO_PKG_VERSION")), None)
        .context("cannot build the container image\nhint: this needs binutils, ca-certificates and a static C library")
}

pub(crate) fn run(root: &Path) -> Result<()> {
    shell(root, "rm -rf target/package", None)?;
    build_image(root)?;
    shell(root, "cargo build --release -p pollux --locked", None)?;
    let crates = linked_crates(root, "--package pollux")?;
    let out = root.join("target/package");
    std::fs::write(out.join("sbom.cdx.json"), serde_json::to_vec_pretty(&sbom(&crates))?)?;
    std::fs::write(out.join("copyright"), copyright(root, &crates)?)?;
    shell(root, &format!("version={}{SCRIPT}", env!("CARGO_PKG_VERSION")), None)
        .context("cannot build the packages\nhint: this needs dpkg-dev and binutils")
}
