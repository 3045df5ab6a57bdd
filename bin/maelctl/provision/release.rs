//! Downloads the packages of a published release.
//!
//! A release is the directory `URL/vVERSION`, with the files that `scripts/package` builds.

use super::host::Host;
use super::package::{self, Package};
use crate::context::Context;
use crate::exit::Failure;

pub(super) const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Set by the release workflow. A build from source has none, because it may differ from the
/// release of the same version.
const BUILT_IN_URL: Option<&str> = option_env!("MAEL_RELEASE_URL");

const OFFLINE_HINT: &str =
    "check the network and MAEL_RELEASE_URL, or pass a .deb file with --package";

/// Adds the package of `version` for each CPU architecture of `hosts` that `packages` lacks.
pub(super) async fn download_missing(
    packages: &mut Vec<Package>,
    version: &str,
    hosts: impl IntoIterator<Item = &Host>,
    context: &Context,
) -> Result<(), Failure> {
    for host in hosts {
        if Package::select(packages, host).is_err() {
            packages.push(download(version, host, context).await?);
        }
    }
    Ok(())
}

async fn download(version: &str, host: &Host, context: &Context) -> Result<Package, Failure> {
    let mirror = std::env::var("MAEL_RELEASE_URL").ok();
    let release = release_url(mirror.as_deref(), BUILT_IN_URL, version)?;
    let file = format!("maelstrom_{version}_{}.deb", host.architecture);

    let checksums = fetch(&format!("{release}/SHA256SUMS")).await?;
    let checksums = String::from_utf8_lossy(&checksums);
    let expected = find_checksum(&checksums, &file).ok_or_else(|| {
        Failure::other(format!(
            "{}: release {version} has no package for {}",
            host.target, host.architecture
        ))
        .hint("build one with `./scripts/package`, and pass it with --package")
    })?;

    let url = format!("{release}/{file}");
    context.print_status(&format!("downloading {url}"));
    let bytes = fetch(&url).await?;
    // Before the host's dpkg reads any of it.
    if package::sha256(&bytes) != expected {
        return Err(Failure::other(format!(
            "checksum mismatch: {url} is incomplete or was modified"
        ))
        .hint("nothing was installed; repeat the command to download it again"));
    }
    Package::inspect(bytes, host).await
}

async fn fetch(url: &str) -> Result<Vec<u8>, Failure> {
    package::download(url).await.map_err(|error| {
        Failure::other(format!("cannot download {url}: {error:#}")).hint(OFFLINE_HINT)
    })
}

fn release_url(
    mirror: Option<&str>,
    built_in: Option<&str>,
    version: &str,
) -> Result<String, Failure> {
    let mut urls = mirror.into_iter().chain(built_in);
    let url = urls.find(|url| !url.is_empty()).ok_or_else(|| {
        Failure::usage("this build of maelctl has no address from which to download the package")
            .hint(
                "build the package with `./scripts/package` in the repository, and add `--package \
                 target/package/maelstrom_*.deb`. To use a mirror, set MAEL_RELEASE_URL",
            )
    })?;
    Ok(format!("{}/v{version}", url.trim_end_matches('/')))
}

/// Looks a file up in the output of `sha256sum`.
fn find_checksum<'a>(checksums: &'a str, file: &str) -> Option<&'a str> {
    let mut entries = checksums.lines().filter_map(|line| line.split_once("  "));
    entries
        .find(|(_, name)| *name == file)
        .map(|(checksum, _)| checksum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;

    #[test]
    fn a_mirror_overrides_the_built_in_address_unless_it_is_empty() {
        let url = |mirror| release_url(mirror, Some("https://a/r"), "1.2.3").expect("an address");
        assert_eq!(url(None), "https://a/r/v1.2.3");
        assert_eq!(url(Some("")), "https://a/r/v1.2.3");
        assert_eq!(url(Some("https://b/")), "https://b/v1.2.3");
    }

    #[test]
    fn without_an_address_the_error_says_how_to_build_a_package() {
        for built_in in [None, Some("")] {
            let failure = release_url(None, built_in, "1.2.3").expect_err("no address");
            assert_eq!(failure.exit, Exit::Usage);
            assert!(format!("{failure:?}").contains("./scripts/package"));
        }
    }

    #[test]
    fn only_the_exact_file_name_has_a_checksum() {
        let checksums = "aa  old-a.deb\nbb  a.deb.sig\ncc  a.deb\n";
        assert_eq!(find_checksum(checksums, "a.deb"), Some("cc"));
        assert_eq!(find_checksum(checksums, "b.deb"), None);
        assert_eq!(find_checksum("<html>a.deb</html>", "a.deb"), None);
    }
}
