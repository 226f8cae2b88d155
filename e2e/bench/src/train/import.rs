//! Times the passes of an import.

use std::fs::{self, File};
use std::time::Instant;

use anyhow::Result;
use serde::Serialize;

use super::Bench;
use super::data_set::DataSet;
use crate::processes;

#[derive(Serialize)]
pub struct Import {
    objects: u64,
    first_pass: Pass,
    unchanged: Pass,
}

#[derive(Serialize)]
struct Pass {
    objects_per_second: f64,
    /// Of the largest metaserver afterwards. It includes the files' metadata.
    resident_mib: f64,
}

pub fn measure(bench: &Bench, objects: u64) -> Result<Import> {
    let name = &format!("objects-{objects}");
    // Sparse files take no space, and an import does not read them.
    let data = DataSet { name: "objects", files: objects, file_len: 110 << 10 };
    data.each_file(&bench.bucket(name), objects, |path, _| {
        fs::create_dir_all(path.with_file_name(""))?;
        Ok(File::create(path)?.set_len(data.file_len)?)
    })?;
    bench.playground.curve(&["fs", "create", name])?;
    nix::unistd::sync();
    let pass = |what: &str| {
        let began = Instant::now();
        bench.curve_with_bucket(&["fs", "import", name, "/imported"], name)?;
        let objects_per_second = objects as f64 / began.elapsed().as_secs_f64();
        let mut resident_mib = 0f64;
        for pid in bench.playground.servers("metaserver")? {
            resident_mib = resident_mib.max(processes::resident_mib(pid)?);
        }
        println!(
            "{objects} objects, {what}: {objects_per_second:.0} per second, {resident_mib:.0} MiB"
        );
        anyhow::Ok(Pass { objects_per_second, resident_mib })
    };
    Ok(Import { objects, first_pass: pass("first pass")?, unchanged: pass("unchanged")? })
}
