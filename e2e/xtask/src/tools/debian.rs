//! Programs that are unpacked from Debian's packages. Installing these packages would start their
//! services, and would remove Docker, whose own containerd conflicts with them.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::command;
use crate::progress::Step;

/// Debian 12's containerd 1.6 cannot mount a container's root as `volatile`. The programs that come
/// from Debian 13 need only glibc 2.34, so they run on Debian 12.
pub const CONTAINERD: Programs = Programs {
    suite: "trixie",
    packages: "containerd",
    files: &["usr/bin/containerd", "usr/bin/containerd-shim-runc-v2", "usr/bin/ctr"],
};
/// With Debian 12's etcd 3.4.23, the API server cannot answer consistent reads from its cache.
pub const ETCD: Programs =
    Programs { suite: "trixie", packages: "etcd-server", files: &["usr/bin/etcd"] };
/// Debian 13's runc needs glibc 2.38.
pub const RUNC_AND_CNI: Programs = Programs {
    suite: "bookworm",
    packages: "runc,containernetworking-plugins",
    files: &[
        "usr/sbin/runc",
        "usr/lib/cni/bridge",
        "usr/lib/cni/host-local",
        "usr/lib/cni/loopback",
        "usr/lib/cni/portmap",
    ],
};

#[derive(Debug)]
pub struct Programs {
    suite: &'static str,
    /// Separated by commas.
    packages: &'static str,
    files: &'static [&'static str],
}

impl Programs {
    /// Puts the programs into the new directory `bin`, and the rest of the packages beside it.
    pub fn unpack(&self, bin: &Path, log: &Path, step: &mut Step) -> Result<()> {
        let Programs { suite, packages, files } = self;
        let root = bin.with_extension("root");
        let mut extract = Command::new("mmdebstrap");
        extract.args(["--variant=extract", "--include", packages, suite]).arg(&root);
        command::logged(&mut extract, log, || step.say(format!("unpacking {packages}")))?;
        fs::create_dir(bin).with_context(|| format!("make {}", bin.display()))?;
        for file in *files {
            let name = Path::new(file).file_name().unwrap_or_default();
            fs::rename(root.join(file), bin.join(name)).with_context(|| format!("take {file}"))?;
        }
        Ok(())
    }
}
