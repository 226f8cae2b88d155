//! A playground's certificates, issued once: `DIR/tls/NAME/` per process and `DIR/tls/admin/` for
//! the CLI and the playground itself. `DIR/tls/scraper/` is for Prometheus. The CA key is in
//! `DIR/tls/`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use curve_wire::pki::{
    Authority, CLUSTER_KEY_FILE, KEY_FILE, MASTER_KEY_FILE, Role, generate_cluster_key,
    write_private,
};

use crate::plan::Plan;

/// Name of the certificate used by the CLI and the playground itself.
pub const ADMIN: &str = "admin";
/// Every MDS has a link to these files in `DIR/tls/`, so that one edit rotates a key.
const KEY_FILES: [&str; 2] = [CLUSTER_KEY_FILE, MASTER_KEY_FILE];

/// The entries of `DIR/tls/` besides the directories of the servers.
pub const ENTRIES: [&str; 6] =
    [ADMIN, "scraper", "ca.crt", "ca.key", CLUSTER_KEY_FILE, MASTER_KEY_FILE];

pub fn tls_dir(dir: &Path, name: &str) -> PathBuf {
    dir.join("tls").join(name)
}

/// Creates missing certificates and keeps existing ones.
pub fn make_certificates(dir: &Path, plan: &Plan) -> Result<()> {
    let authority = authority(dir)?;
    for path in KEY_FILES.map(|file| dir.join("tls").join(file)).iter().filter(|it| !it.exists()) {
        write_private(path, &format!("{}\n", generate_cluster_key()))?;
    }
    let issue = |role, name: &str| -> Result<PathBuf> {
        let tls_dir = tls_dir(dir, name);
        // The key is written last.
        if !tls_dir.join(KEY_FILE).exists() {
            authority.issue(role, name)?.save(&tls_dir)?;
        }
        Ok(tls_dir)
    };
    for mds in &plan.mds {
        let tls_dir = issue(Role::Mds, &mds.name)?;
        KEY_FILES.iter().try_for_each(|file| link_to_parent(&tls_dir, file))?;
    }
    for server in plan.disk_servers() {
        issue(Role::Chunkserver, &server.name)?;
    }
    issue(Role::Admin, ADMIN)?;
    issue(Role::Metrics, "scraper")?;
    Ok(())
}

fn authority(dir: &Path) -> Result<Authority> {
    let (cert, key) = (dir.join("tls/ca.crt"), dir.join("tls/ca.key"));
    if !key.exists() {
        std::fs::create_dir_all(dir.join("tls"))
            .context("create the directory for certificates")?;
        let authority = Authority::generate("playground")?;
        write_private(&cert, authority.cert_pem())?;
        write_private(&key, authority.key_pem())?;
    }
    let read = |path: &Path| {
        curve_wire::input::read_text(path).with_context(|| format!("read {}", path.display()))
    };
    Ok(Authority::from_pem(&read(&cert)?, &read(&key)?))
}

fn link_to_parent(dir: &Path, file: &str) -> Result<()> {
    let (link, new) = (dir.join(file), dir.join(file).with_extension("new"));
    // A killed start may have left it.
    let _ = std::fs::remove_file(&new);
    std::os::unix::fs::symlink(Path::new("..").join(file), &new)
        .and_then(|()| std::fs::rename(&new, &link))
        .with_context(|| format!("create the link {}", link.display()))
}
