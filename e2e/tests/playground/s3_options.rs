//! Bucket settings as users type them. The fixture of version 0.1.0 has the flat object layout.

use std::fs;

use anyhow::{Context, Result, ensure};
use curve_client::ClientConfig;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::s3_server::env;
use curve_e2e::wait;

#[test]
#[ignore = "long"]
fn a_file_system_works_with_pasted_settings() -> Result<()> {
    let directory = Directory::create("s3-options")?;
    let args = ["--device-size", "256Mi", "--mds", "1", "--metaservers", "3", "--s3", "embedded"];
    let playground = Playground::start(&directory, &args)?;
    ensure_refused(create(&playground, "nested", "/playground"), "endpoint is")?;
    for (name, suffix) in [("slash", "/"), ("space", " ")] {
        create(&playground, name, suffix)?;
        let mount = Mount::new(&playground, name, directory.path.join(name))?;
        // A smaller file would be stored inline, without an object.
        let content = name.repeat(64 << 10);
        fs::write(mount.at.join("new"), &content)?;
        mount.unmount()?;
        let mount = Mount::new(&playground, name, directory.path.join(name))?;
        ensure!(fs::read_to_string(mount.at.join("new"))? == content);
        mount.unmount()?;
        let keys = keys(&playground, name)?;
        ensure!(keys.len() == 1 && keys[0].matches('/').count() == 5, "{keys:?}");
        playground.curve(&["fs", "gc", name])?;
        playground.curve(&["fs", "check", name])?;
        playground.curve(&["fs", "delete", name])?;
        wait_until_empty(&playground, name)?;
    }
    playground.stop()
}

/// Creates a file system on the embedded server, with `suffix` appended to its endpoint.
fn create(playground: &Playground, name: &str, suffix: &str) -> Result<String> {
    let bucket = ClientConfig::load(&playground.config())?.bucket.context("a bucket")?;
    let (endpoint, prefix) = (bucket.endpoint + suffix, format!("/team/{name}/ "));
    let place = ["--bucket", "playground ", "--endpoint", &endpoint, "--prefix", &prefix];
    let (access_key, secret_key) = (bucket.access_key + "\n", bucket.secret_key + "\n");
    let args = [&["fs", "create", name], &place[..]].concat();
    playground.curve_with(&env([&access_key, &secret_key]), &args)
}

fn ensure_refused(created: Result<String>, words: &str) -> Result<()> {
    let refused = created.err().context("it was created")?.to_string();
    ensure!(refused.contains(words), "{refused}");
    Ok(())
}

/// The keys of a file system's objects. The embedded server stores `/` as `+`.
fn keys(playground: &Playground, name: &str) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    for entry in fs::read_dir(playground.dir().join("s3/objects"))? {
        keys.push(entry?.file_name().to_string_lossy().replace('+', "/"));
    }
    keys.retain(|key| key.starts_with(&format!("team/{name}/")));
    Ok(keys)
}

fn wait_until_empty(playground: &Playground, name: &str) -> Result<()> {
    wait::until("the objects to be deleted", || match keys(playground, name) {
        Ok(left) if left.is_empty() => Ok(()),
        left => Err(format!("{left:?}")),
    })
}
