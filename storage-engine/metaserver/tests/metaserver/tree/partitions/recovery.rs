//! A forced recovery that loses one partition's last commands does not harm the others.

use curve_api::proto::{
    CopyRange, FileName, ForgetBlocks, ReserveBlocks, SetQuota, Slice, WriteFile, mutation::Kind,
};
use curve_metaserver::{Errno, attributes, garbage};

use super::cluster::placing;
use super::{ROOT, removing, renaming, resizing, spread};
use crate::tree::memory::making;

#[test]
fn returning_a_borrowed_block_twice_keeps_the_lenders_reference() {
    let (mut cluster, _, [own, copy, _]) = spread();
    let block = cluster.change(own, Kind::ReserveBlocks(ReserveBlocks::default())).first_block;
    let slices = vec![Slice { at: 0, len: 100, block, offset: 0, ..Slice::default() }];
    cluster.change(own, Kind::Write(WriteFile { ino: own.0, slices, ..WriteFile::default() }));
    let copying = CopyRange { ino: own.0, new_ino: copy.0, len: 100, at: 0, new_at: 0 };
    cluster.change(copy, Kind::CopyRange(copying));
    cluster.change(copy, resizing(copy, 0));
    let before = cluster.0[1].clone();
    for _ in 0..2 {
        cluster.0[1] = before.clone();
        cluster.change(
            copy,
            Kind::ForgetBlocks(ForgetBlocks { may_reuse: false, blocks: vec![block] }),
        );
        assert!(garbage(&cluster.0[0], 0, 0, i64::MAX, 9).expect("read").is_empty());
    }
}

#[test]
fn a_quota_limits_a_partition_whose_registration_was_lost() {
    let (mut cluster, ..) = spread();
    let team = cluster.make(ROOT, placing(ROOT, "team", 1));
    cluster.change(team, Kind::SetQuota(SetQuota { ino: team.0, bytes_max: 100, inodes_max: 0 }));
    let far = cluster.make(team, placing(team, "far", 2));
    let before = cluster.0[1].clone();
    let file = cluster.make(far, making(far, "file", libc::S_IFREG));
    cluster.change(file, resizing(file, 60));
    cluster.0[1] = before;
    assert_eq!(cluster.change_as(1, file, resizing(file, 120)), Err(Errno::EDQUOT));
}

#[test]
fn deleting_a_tree_skips_lost_and_moved_inodes() {
    let (mut cluster, [_, b, c], _) = spread();
    let moved = cluster.make(b, making(b, "moved", libc::S_IFDIR));
    cluster.change(b, Kind::Rename(renaming(b, "moved", c, "moved")));
    let before = cluster.0[2].clone();
    cluster.change(c, Kind::Rename(renaming(c, "moved", b, "moved")));
    cluster.0[2] = before;
    let mut repaired = cluster.clone();
    repaired.change(c, Kind::RepairEntry(FileName { ino: c.0, name: "moved".into() }));
    assert!(repaired.paths().iter().all(|(path, _)| !path.contains("c/moved")));

    let before = cluster.0[1].clone();
    cluster.make(b, making(b, "lost", libc::S_IFREG));
    cluster.change(b, Kind::Rename(renaming(b, "lost", c, "lost")));
    cluster.0[1] = before;
    cluster.change(ROOT, Kind::RemoveTree(removing(ROOT, "c")));
    cluster.delete_orphans();
    assert_eq!(attributes(&cluster.0[1], moved).expect("it has another name").links, 2);
}
