//! The fixture of the state that an agent stores in its holder: one record for each volume, file
//! system and mount, and the file system's spool.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use curve_agent::holder::{Held, Holder};
use curve_e2e::node::Node;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;
use nix::sys::signal::Signal;
use rustix::fs::{MemfdFlags, SeekFrom, memfd_create, seek};
use serde_json::{Value, json};

fn holder_of(node: &Node) -> Holder {
    Holder::new(node.at("holder.sock").as_ref())
}

/// Copies the holder's states and the spool to `out/holder`.
pub fn save(node: &Node, out: &Path) -> Result<()> {
    let out = out.join("holder");
    fs::create_dir(&out)?;
    for Held { name, state, device } in holder_of(node).all()? {
        let kind = name.split_once(' ').map_or("volume", |(kind, _)| kind);
        fs::write(out.join(format!("{kind}.json")), state)?;
        if kind == "files" {
            let spool = json!({"name": name, "len": device.metadata()?.len(), "extents": extents(&device)?});
            fs::write(out.join("spool.json"), spool.to_string())?;
        }
        if kind == "volume" {
            fs::copy(node.at(&format!("volumes/{name}/record.json")), out.join("record.json"))?;
        }
    }
    Ok(())
}

/// The data of a sparse file: offsets and bytes, without trailing zeroes.
fn extents(file: &File) -> Result<Vec<(u64, Vec<u8>)>> {
    let (mut extents, mut end) = (Vec::new(), 0);
    while let Ok(start) = seek(file, SeekFrom::Data(end)) {
        end = seek(file, SeekFrom::Hole(start))?;
        let mut bytes = vec![0; usize::try_from(end - start)?];
        file.read_exact_at(&mut bytes, start)?;
        bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        extents.push((start, bytes));
    }
    Ok(extents)
}

/// Gives the file system's state and spool to a holder, and waits until an agent has committed
/// them. FUSE descriptors cannot be stored: `curve-agent` has a test that reads the other states.
pub fn resume(fixtures: &Path, playground: &Playground, node: &Node) -> Result<()> {
    let mut saved: Value = serde_json::from_slice(&fs::read(fixtures.join("holder/spool.json"))?)?;
    let spool = File::from(memfd_create("spool", MemfdFlags::CLOEXEC)?);
    spool.set_len(saved["len"].as_u64().context("the spool's length")?)?;
    for (offset, bytes) in serde_json::from_value::<Vec<(u64, Vec<u8>)>>(saved["extents"].take())? {
        spool.write_all_at(&bytes, offset)?;
    }
    let (_process, holder) = (node.start_holder()?, holder_of(node));
    let state = fs::read(fixtures.join("holder/files.json"))?;
    // The agent finds the cluster under the name that the state gives it.
    let cluster = serde_json::from_slice::<Value>(&state)?["key"][0]["name"].take();
    let connections = node.at("connections/local");
    fs::create_dir_all(&connections)?;
    symlink(
        playground.dir(),
        Path::new(&connections).join(cluster.as_str().context("a cluster")?),
    )?;
    holder.keep(saved["name"].as_str().context("a name")?, state, Arc::new(spool))?;
    let mut agent = node.start_agent()?;
    wait::until("the agent to commit the spool", || match holder.all() {
        Ok(held) if held.is_empty() => Ok(()),
        other => Err(format!("{:?}", other.map(|held| held.len()))),
    })?;
    ensure!(agent.end(Signal::SIGTERM)?.success(), "the agent lost changes");
    Ok(())
}

#[test]
fn an_agent_refuses_a_newer_state_and_leaves_it_with_the_holder() -> Result<()> {
    let directory = Directory::create("newer-state")?;
    let node = Node::create(&directory)?;
    let (_process, holder) = (node.start_holder()?, holder_of(&node));
    let state = br#"{"format":7,"wanted":{}}"#;
    holder.keep("volume", state.to_vec(), Arc::new(File::open("/dev/null")?))?;
    ensure!(node.spawn_agent()?.wait()?.code() == Some(1), "the agent did not fail");
    let log = fs::read_to_string(node.at("agent.log"))?;
    ensure!(log.contains("its format is 7, but this build reads format 0"), "{log}");
    let held = holder.all()?;
    ensure!(held.len() == 1 && held[0].state == state, "{held:?}");
    Ok(())
}
