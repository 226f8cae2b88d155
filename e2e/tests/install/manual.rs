//! The `sh` blocks of docs/install.md, adapted to a machine that cannot pull public images.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail, ensure};
use xtask::deploy;

pub struct Manual {
    /// Runs in the checkout; the other blocks run outside it.
    pub build: String,
    pub pull_secret: String,
    pub install: String,
    pub first_volumes: String,
    pub delete_volumes: String,
    pub uninstall: String,
}

impl Manual {
    /// `image_flags` are added to `cargo xtask image`.
    pub fn read(repo: &Path, image_flags: &str) -> Result<Self> {
        let mut page = fs::read_to_string(repo.join("docs/install.md"))?;
        let sidecars = deploy::local_sidecars().join(" ");
        for (documented, here) in [
            ("\ncargo xtask image ", format!("\ncargo xtask image {image_flags} ")),
            ("\nhelm install ", format!("\nhelm install {sidecars} ")),
            ("image: debian:12", format!("image: {}", deploy::EXAMPLE_IMAGE)),
        ] {
            ensure!(page.contains(documented), "docs/install.md lacks {documented:?}");
            page = page.replace(documented, &here);
        }
        let blocks = curve_e2e::manual::sh_blocks(&page);
        let Ok([build, pull_secret, install, first_volumes, delete_volumes, uninstall]) =
            <[String; 6]>::try_from(blocks)
        else {
            bail!(
                "docs/install.md must have six sh blocks: build, pull secret, install, first \
                 volumes, delete volumes, uninstall"
            );
        };
        Ok(Self { build, pull_secret, install, first_volumes, delete_volumes, uninstall })
    }
}
