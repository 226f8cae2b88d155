//! Runs each target on random mutations of its seeds. The input number determines the mutations.

use std::path::Path;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const INPUTS: u64 = 1_000;
const CHANGES_MAX: u32 = 8;
/// Boundary values for lengths and counts.
const EDGES: [u8; 6] = [0, 1, 0x7f, 0x80, 0xfe, 0xff];

#[test]
fn no_log_does_harm() {
    run("log", crate::log);
}

#[test]
fn no_checkpoint_does_harm() {
    run("checkpoint", crate::checkpoint);
}

#[test]
fn no_frame_does_harm() {
    run("frames", crate::frames);
}

#[test]
fn no_nbd_client_does_harm() {
    run("nbd", crate::nbd);
}

#[test]
fn no_iscsi_initiator_does_harm() {
    run("iscsi", crate::iscsi);
}

fn run(name: &str, target: fn(&[u8])) {
    let seeds = seeds(name);
    for number in 0..INPUTS {
        let mut rng = SmallRng::seed_from_u64(number);
        let mut input = seeds[rng.random_range(0..seeds.len())].clone();
        (0..rng.random_range(0..=CHANGES_MAX)).for_each(|_| change(&mut input, &mut rng));
        // Shown if it panics.
        println!("input {number}");
        target(&input);
    }
}

fn seeds(target: &str) -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds").join(target);
    let files =
        std::fs::read_dir(&dir).expect("the target's seeds").map(|file| file.unwrap().path());
    let mut files: Vec<_> = files.collect();
    files.sort();
    files.iter().map(|file| std::fs::read(file).unwrap()).collect()
}

fn change(input: &mut Vec<u8>, rng: &mut SmallRng) {
    if input.is_empty() {
        return input.push(rng.random());
    }
    let at = rng.random_range(0..input.len());
    let end = rng.random_range(at..=input.len().min(at + 64));
    match rng.random_range(0..6) {
        0 => input[at] ^= 1 << rng.random_range(0..8),
        1 => input[at] = EDGES[rng.random_range(0..EDGES.len())],
        2 => input[at..end].fill(EDGES[rng.random_range(0..EDGES.len())]),
        3 => drop(input.drain(at..end)),
        4 => {
            let copied = input[at..end].to_vec();
            input.splice(at..at, copied);
        }
        _ => input.truncate(at),
    }
}
