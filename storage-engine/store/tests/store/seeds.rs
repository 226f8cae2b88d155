//! Checks that the fuzz seeds are valid inputs; rejected seeds would give the fuzzer no coverage.

use curve_store::fuzzing::{open_checkpoint, open_log};

macro_rules! seed {
    ($name:literal) => {
        include_bytes!(concat!("../../../fuzz/seeds/", $name))
    };
}

#[test]
fn tables_and_their_images_are_read_from_the_input() {
    // 3 blocks shared with a copy, and 40 that one chunk references repeatedly.
    assert_eq!(open_checkpoint(seed!("checkpoint/images")), Some(43));
    assert_eq!(open_checkpoint(seed!("checkpoint/short")), Some(6));
    for seed in [&seed!("checkpoint/tables")[..], seed!("checkpoint/copies")] {
        open_checkpoint(seed);
    }
}

#[test]
fn logs_are_read_from_the_input() {
    [&seed!("log/group")[..], seed!("log/last-index")].into_iter().for_each(open_log);
}
