//! Pins the bytes of every conversion between the typed protocol and `fs.proto`. Logs, spools and
//! older programs have these bytes, so an expected value must never change.

use std::num::NonZeroU64;

use curve_types::{Ino, VolumeId};
use nix::libc;

use super::mutation::{Mutation, Operation, Output};
use super::*;

const INO: Ino = Ino(7);
const INTENT: IntentId = IntentId(9);

fn file() -> FileAttributes {
    FileAttributes { ino: INO.0, ..Default::default() }
}

fn record() -> Vec<proto::FileRecord> {
    vec![Default::default()]
}

fn applied(output: impl Into<Output>) -> mutation::Response {
    mutation::Response::applied(Vec::new(), output)
}

#[track_caller]
fn check_query_request(query: query::Kind, lease: Option<u64>, expected: &str) {
    let request = QueryRequest {
        partition: ChunkKey { volume: VolumeId::default(), index: curve_types::ChunkIndex(0) },
        session: SessionId(1),
        epoch: Epoch::of_attachment(1),
        lease,
        snapshot: None,
        query: Some(query),
    };
    let raw = request.clone().encode();
    assert_eq!(hex::encode(&raw[Read::LEN..]), expected);
    assert_eq!(QueryRequest::decode(&raw).unwrap(), request);
}

#[track_caller]
fn check_query_response(query: &query::Kind, response: query::Response, expected: &str) {
    let raw = response.clone().encode();
    assert_eq!(hex::encode(&raw), expected);
    assert_eq!(query::Response::decode(query, raw).unwrap(), response);
}

#[track_caller]
fn check_query<Q: query::Query>(
    query: Q,
    expected: &str,
    reply: query::Reply,
    expected_reply: &str,
) {
    let query = query.into();
    assert!(Q::reply(reply.clone()).is_some());
    check_query_response(&query, query::Response::of(Ok(reply)), expected_reply);
    check_query_request(query, None, expected);
}

#[track_caller]
fn check_mutation(mutation: Mutation, expected: &str) {
    let raw = mutation.clone().encode();
    assert_eq!(hex::encode(&raw), expected);
    assert_eq!(Mutation::decode_exact(raw.into()).unwrap(), mutation);
}

#[track_caller]
fn check_response(response: &mutation::Response, expected: &str) {
    let raw = response.clone().encode();
    assert_eq!(hex::encode(&raw), expected);
    assert_eq!(mutation::Response::decode(raw).unwrap(), *response);
}

#[track_caller]
fn check_reply<O: Operation<Reply: Into<Output> + Clone + PartialEq>>(
    reply: O::Reply,
    expected: &str,
) {
    let response = applied(reply.clone());
    check_response(&response, expected);
    assert!(response.into_reply::<O>() == Ok(reply));
}

#[test]
fn queries_of_names_and_files_keep_their_bytes() {
    use query::*;
    check_query(
        LookUp(INO, "a".into()),
        "0a050807120161",
        Reply::LookUp(Found { ino: Ino(8), attributes: Some(file()) }),
        "10081a020807",
    );
    check_query(Attributes(INO), "1007", Reply::Attributes(file()), "1a020807");
    check_query(
        List(proto::ListDirectory { ino: 7, ..Default::default() }),
        "1a020807",
        Reply::List(Page {
            parent: Ino(8),
            directory: Some(file()),
            entries: vec![Default::default()],
        }),
        "10081a0208072200",
    );
    check_query(Target(INO), "2007", Reply::Target("b".into()), "2a0162");
    check_query(Xattr(INO, "a".into()), "2a050807120161", Reply::Xattr("b".into()), "2a0162");
    check_query(XattrNames(INO), "3007", Reply::XattrNames(vec!["b".into()]), "320162");
    check_query(
        Read(proto::ReadFile { ino: 7, ..Default::default() }),
        "3a020807",
        Reply::Read(FileMap { attributes: file(), slices: vec![Default::default()] }),
        "1a0208073a00",
    );
    check_query(
        Lock(proto::LockFile { ino: 7, ..Default::default() }),
        "52020807",
        Reply::Lock(Some(HeldLock { lock: Default::default(), session: SessionId(3) })),
        "5200d00103",
    );
    check_query(Lock(Default::default()), "5200", Reply::Lock(None), "");
    check_query(Quota(INO), "6007", Reply::Quota(Some(Ino(8))), "1008");
    check_query(Quota(INO), "6007", Reply::Quota(None), "");
    check_query(QuotaShare(INO), "980107", Reply::QuotaShare(Some(Default::default())), "a20100");
    check_query(
        CachedReplies,
        "6801",
        Reply::CachedReplies(SessionReplies { responses: vec![applied(())], last_sequence: 3 }),
        "62006803",
    );
}

#[test]
fn queries_for_maintenance_keep_their_bytes() {
    use query::*;
    check_query(Inodes(INO), "7807", Reply::Inodes(vec![file()]), "8a01020807");
    check_query(
        Orphans(0),
        "4800",
        Reply::Orphans(OrphanPage {
            orphans: vec![Default::default()],
            report_age: Some(Duration::ZERO),
        }),
        "4a00d80100",
    );
    check_query(
        OrphansAmong(vec![7]),
        "5a030a0107",
        Reply::OrphansAmong(vec![Default::default()]),
        "4a00",
    );
    check_query(
        OrphanReportAge,
        "48ffffffffffff3f",
        Reply::OrphanReportAge(Some(Duration::from_millis(3))),
        "d80103",
    );
    check_query(
        DueGarbage(7),
        "4007",
        Reply::DueGarbage(GarbagePage { blocks: vec![8, 9], borrowed: vec![9] }),
        "42020809b2010109",
    );
    check_query(
        AllGarbage(7),
        "880107",
        Reply::AllGarbage(GarbagePage { blocks: vec![8, 9], borrowed: vec![9] }),
        "42020809b2010109",
    );
    check_query(Reserved(7), "800107", Reply::Reserved(vec![8]), "420108");
    check_query(Shared(7), "900107", Reply::Shared(vec![8]), "420108");
    check_query(Intents(7), "a80107", Reply::Intents(vec![IntentId(8)]), "aa010108");
    check_query(Fragmented, "b00101", Reply::Fragmented(vec![Default::default()]), "ba0100");
    check_query(Packable, "b80101", Reply::Packable(vec![Default::default()]), "c20100");
    check_query(
        Cached(Default::default()),
        "da0100",
        Reply::Cached(CachePage { blocks: vec![Default::default()], total_bytes: 3 }),
        "e20100e80103",
    );
    check_query(Trashes(INO), "e00107", Reply::Trashes(vec![Ino(8)]), "420108");
    check_query(
        FilePins(vec![7]),
        "8a09030a0107",
        Reply::FilePins(vec![Default::default()]),
        "8a0900",
    );
}

#[test]
fn updates_of_the_leader_keep_their_bytes() {
    use query::*;
    check_query(
        Renew(Default::default()),
        "7200",
        Reply::Renew(Renewal {
            invalidations: Some(vec![Default::default()]),
            accepts_inline: true,
        }),
        "7801820100c80101",
    );
    check_query(
        Renew(Default::default()),
        "7200",
        Reply::Renew(Renewal { invalidations: None, accepts_inline: false }),
        "",
    );
    check_query(ReportOrphans(NonZeroU64::MIN), "c00101", Reply::ReportOrphans(()), "");
    check_query(ReportIdle, "c00100", Reply::ReportIdle(()), "");
    check_query(LockWait(Default::default()), "ca0100", Reply::LockWait(()), "");
    check_query(LockClosing(Default::default()), "fa0b00", Reply::LockClosing(()), "");
    check_query(ClaimFetch(Default::default()), "d20100", Reply::ClaimFetch(()), "");
}

#[test]
fn the_lease_and_the_failures_of_a_query_keep_their_bytes() {
    use query::*;
    let query = Kind::from(Attributes(INO));
    check_query_request(query.clone(), Some(3), "1007a00103");
    let missing =
        Response { index: 3, is_leased: true, result: Err(Failure::Refused(libc::ENOENT)) };
    check_query_response(&query, missing, "080270037801");
    let blocked = |conflict| Response::of(Err(Failure::Conflict(conflict)));
    check_query_response(&query, blocked(Conflict::Delegated(INO)), "0810900107");
    check_query_response(&query, blocked(Conflict::Locked(INTENT)), "0810980109");
    let incomplete = Response::decode(&query, Bytes::new()).unwrap();
    assert_eq!(incomplete.result, Err(Failure::Refused(libc::EIO)));
}

#[test]
fn operations_keep_their_bytes() {
    use mutation::*;
    check_mutation(Mutation::new(Make(Default::default())), "5200");
    check_mutation(Mutation::new(Unlink(Default::default())), "5a00");
    check_mutation(Mutation::new(Rmdir(Default::default())), "6200");
    check_mutation(Mutation::new(Rename(Default::default())), "6a00");
    check_mutation(Mutation::new(Link(Default::default())), "7200");
    check_mutation(Mutation::new(SetAttributes(Default::default())), "7a00");
    check_mutation(Mutation::new(SetXattr(Default::default())), "820100");
    check_mutation(Mutation::new(RemoveXattr(Default::default())), "8a0100");
    check_mutation(Mutation::new(ReserveBlocks(Default::default())), "9a0100");
    check_mutation(Mutation::new(Write(Default::default())), "a20100");
    check_mutation(Mutation::new(ForgetBlocks(Default::default())), "aa0100");
    check_mutation(Mutation::new(Allocate(Default::default())), "c20100");
    check_mutation(Mutation::new(Lock(Default::default())), "ca0100");
    check_mutation(Mutation::new(Compact(Default::default())), "da0100");
    check_mutation(Mutation::new(SetQuota(Default::default())), "e20100");
    check_mutation(Mutation::new(RemoveTree(Default::default())), "ea0100");
    check_mutation(Mutation::new(RepairInode(Default::default())), "f20100");
    check_mutation(Mutation::new(RepairEntry(Default::default())), "fa0100");
    check_mutation(Mutation::new(CopyRange(Default::default())), "920200");
    check_mutation(Mutation::new(NoteAccess(Default::default())), "d20200");
    check_mutation(Mutation::new(ForgetFragmented(Default::default())), "da0200");
    check_mutation(Mutation::new(ReserveQuota(Default::default())), "e20200");
    check_mutation(Mutation::new(Pack(Default::default())), "f20200");
    check_mutation(Mutation::new(AdmitCached(Default::default())), "820300");
    check_mutation(Mutation::new(RegisterTrash(Default::default())), "920300");
    check_mutation(Mutation::new(SetCeiling(Default::default())), "9a0300");
    check_mutation(Mutation::new(PinFile(Default::default())), "8a0900");
    check_mutation(Mutation::new(Noop), "");
    check_mutation(Mutation::new(MakeRoot(7)), "900107");
    check_mutation(Mutation::new(KeepOrphans(vec![7])), "b201030a0107");
    check_mutation(Mutation::new(DeleteOrphans(vec![7])), "ba01030a0107");
    check_mutation(Mutation::new(KeepLocks), "d20100");
    check_mutation(Mutation::new(EndSession), "820200");
    check_mutation(Mutation::new(Batch(vec![Mutation::new(KeepLocks)])), "8a02050a03d20100");
    check_mutation(Mutation::new(Delegate(INO)), "980207");
    let limited = Mutation { allows_inode_quota: true, ..Mutation::new(Delegate(INO)) };
    check_mutation(limited, "980207f80b01");
    check_mutation(Mutation::new(ReturnDelegation(INO)), "a00207");
    check_mutation(Mutation::new(RevokeDelegation(INO, SessionId(3))), "2803a00207");
    check_mutation(Mutation::new(Recall(INO)), "a80207");
    check_mutation(Mutation::new(LockRecords(INTENT, record())), "b2020408091200");
    check_mutation(Mutation::new(ReleaseRecords(INTENT, record())), "ba020408091200");
    check_mutation(Mutation::new(ResolveIntent(INTENT)), "c00209");
    check_mutation(Mutation::new(ForgetIntent(INTENT)), "c80209");
    check_mutation(Mutation::new(ExpireGrants), "e80201");
    check_mutation(Mutation::new(ExpireReservations), "900901");
    let records = vec![crate::proto::RecordStamp { number: 64, since_ns: 0 }];
    let expired = Some(crate::proto::Expired { sessions: vec![3], records, locks_max: 0 });
    check_mutation(
        Mutation { expired, ..Mutation::new(ExpireGrants) },
        "e80201f20b070a010312020840",
    );
    let expired = Some(crate::proto::Expired { locks_max: 8192, ..Default::default() });
    check_mutation(
        Mutation { expired, ..Mutation::new(Lock(Default::default())) },
        "ca0100f20b03188040",
    );
    check_mutation(Mutation::new(DeleteClosed(vec![Default::default()])), "fa02020a00");
    check_mutation(Mutation::new(ForgetCached(vec![Default::default()])), "8a03020a00");
}

#[test]
fn the_operations_and_queries_of_snapshots_keep_their_bytes() {
    use mutation::*;
    use query::Reply;
    check_mutation(Mutation::new(BeginSnapshot), "800a01");
    check_mutation(Mutation::new(PrepareSnapshot(Default::default())), "8a0a00");
    check_mutation(Mutation::new(FreezeSnapshot(7)), "900a07");
    check_mutation(Mutation::new(CutSnapshot(7)), "980a07");
    check_mutation(Mutation::new(NameSnapshot(Default::default())), "a20a00");
    check_mutation(Mutation::new(DeleteSnapshot("a".into())), "aa0a0161");
    check_mutation(Mutation::new(DropSnapshot(7)), "b00a07");
    check_mutation(Mutation::new(PurgeSnapshot(7)), "b80a07");
    check_mutation(Mutation::new(ReserveInodes), "c00a01");
    check_mutation(Mutation::new(CloneFiles(Default::default())), "ca0a00");
    check_mutation(Mutation::new(SkipNumbers(Default::default())), "d20a00");
    check_mutation(Mutation::new(ImportRecords(Default::default())), "da0a00");
    let exported = Reply::ExportRecords(Default::default());
    check_query(query::ExportRecords(Default::default()), "ba0a00", exported, "9a0a00");
    let changed = Reply::ChangedRanges(vec![8]);
    check_query(query::ChangedRanges(Default::default()), "c20a00", changed, "8a0a0108");
    check_query(query::Clock, "f00b01", Reply::Clock(1), "f10b0100000000000000");
    check_reply::<FreezeSnapshot>(Numbers(vec![8]), "820a0108");
    let (named, blocks) = (proto::FileSnapshot::default, vec![Default::default()]);
    check_query(query::Snapshots(7), "880a07", Reply::Snapshots(vec![named()]), "820a00");
    check_query(
        query::SnapshotNamed("a".into()),
        "920a0161",
        Reply::SnapshotNamed(named()),
        "820a00",
    );
    check_query(query::SnapshotIds(7), "980a07", Reply::SnapshotIds(vec![8]), "8a0a0108");
    check_query(query::DueSnapshots, "a00a01", Reply::DueSnapshots(vec![8]), "8a0a0108");
    check_query(query::SharedBlocks(7), "a80a07", Reply::SharedBlocks(blocks), "920a00");
    check_query(query::Delegations(INO), "b00a07", Reply::Delegations(vec![Ino(8)]), "8a0a0108");
}

#[test]
fn the_context_of_a_mutation_keeps_its_bytes() {
    use mutation::*;
    let write_back =
        WriteBack { number: 5, at_ns: 6, ino: INO, delegation: Some(Ino(8)), skips_recall: true };
    let mutation = Mutation {
        expired: None,
        allows_inode_quota: false,
        kind: Kind::KeepLocks,
        now_ns: 1,
        session: 2,
        request_id: Some(3),
        lease: Some(4),
        write_back: Some(write_back),
        intent: Some(Intent { id: INTENT, remote_records: record() }),
        partitions: 10,
    };
    check_mutation(
        mutation,
        "090100000000000000100218032004321208051106000000000000001807200890080138094200480ad20100",
    );
}

#[test]
fn a_member_of_a_batch_cannot_revoke_a_delegation() {
    use mutation::*;
    let batch = |member: Kind| Mutation::new(Batch(vec![Mutation::new(member)]));
    let raw = batch(Kind::RevokeDelegation(INO, SessionId(3))).encode();
    assert_eq!(Mutation::decode_exact(raw.into()).unwrap(), batch(Kind::ReturnDelegation(INO)));
}

#[test]
fn only_a_metaserver_rejects_unknown_fields() {
    // Field 200, with the value 1.
    let raw = Bytes::from_static(&[0xc0, 0x0c, 1]);
    assert!(Mutation::decode(raw.clone()).is_ok() && Mutation::decode_exact(raw).is_err());
}

#[test]
fn the_replies_of_operations_keep_their_bytes() {
    use mutation::*;
    let rewrites = Rewrites { to_compact: vec![4], to_pack: vec![5] };
    check_reply::<Unlink>((), "");
    check_reply::<ReserveBlocks>(
        BlockReservation { first: 64, reserved: !2 },
        "1840a9010200000000000000",
    );
    check_reply::<CopyRange>(Copied { len: 3, rewrites: rewrites.clone() }, "220104480392010105");
    check_reply::<ReserveQuota>(Granted(3), "980103");
    check_reply::<Delegate>(InodeNumbers { first: INO }, "5807");
    check_reply::<LockRecords>(Records(record()), "7a00");
    check_reply::<Batch>(vec![applied(Granted(3))], "4203980103");

    let changed = Changed { attributes: file(), before: Some(FileVersion::default()) };
    let mut output = Output::from(rewrites.clone());
    output.before = changed.before;
    output.exceeds_quota = true;
    let response = Response {
        request_id: Some(1),
        index: 2,
        is_leased: true,
        changed: vec![file()],
        result: Ok(output),
    };
    check_response(&response, "1202080722010428013002380160018a010092010105");
    assert_eq!(response.clone().into_reply::<Make>(), Ok(file()));
    assert_eq!(response.clone().into_reply::<SetAttributes>(), Ok(changed));
    assert_eq!(response.into_reply::<Write>(), Ok(Written { file: changed, rewrites }));
    assert_eq!(applied(()).into_reply::<Make>(), Err(Failure::Refused(libc::EIO)));
}

#[test]
fn the_failures_of_a_mutation_keep_their_bytes() {
    use mutation::*;
    for (failure, expected) in [
        (Failure::Refused(libc::ENOENT), "0802"),
        (Failure::Conflict(Conflict::Delegated(INO)), "08105007"),
        (Failure::Conflict(Conflict::Locked(INTENT)), "0810800109"),
        (Failure::NeedsRemote { intent: INTENT, keys: record() }, "081268097200"),
        (Failure::QuotaReserved, "087aa00101"),
    ] {
        check_response(&Response::failed(failure), expected);
    }
}

#[test]
fn the_settings_in_a_metadata_copy_keep_their_bytes() {
    let trash = Some(proto::Trash { retention_secs: 5, on_delete: true });
    let schedule = Some(proto::CopySchedule { every_secs: 6, keep: 7 });
    let copy = proto::MetadataCopy { trash, schedule, ..Default::default() };
    assert_eq!(prost::Message::encode_to_vec(&copy), [0x6a, 4, 8, 5, 16, 1, 0x72, 4, 8, 6, 16, 7]);
}
