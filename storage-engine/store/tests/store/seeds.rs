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
    // Blocks 0 (all of an image of zeroes), 1, 2 and 5. The lost one takes no space.
    assert_eq!(open_checkpoint(seed!("checkpoint/tables")), Some(4));
    // Three chunks share blocks 1, 2 and 3.
    assert_eq!(open_checkpoint(seed!("checkpoint/copies")), Some(3));
}

#[test]
fn logs_are_read_from_the_input() {
    assert_eq!(open_log(seed!("log/group")), Some(vec![Some(2)]));
    // No entry can follow the highest index.
    assert_eq!(open_log(seed!("log/last-index")), None);
}
