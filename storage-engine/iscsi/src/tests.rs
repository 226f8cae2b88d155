//! The target against hand-made PDUs, for cases that real initiators do not produce on request.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use curve_attach::memory::MemoryDevice;
use curve_client::BlockDevice;
use curve_types::VolumeId;
use tokio::time::{Instant, sleep};

use crate::connection::socket::{Receiver, Sender};
use crate::pdu::{CONTINUE, FINAL, Framing, Header, NO_TAG, Pdu, field, opcode};
use crate::{Access, Authentication, Lun, Route, Server, Targets};

const NORMAL: &str = "InitiatorName=iqn.a\0TargetName=iqn.t\0";
/// Login flags: from the operational stage to the full feature phase.
const LAST_STAGE: u8 = 0x87;
const SLOW: Duration = Duration::from_secs(5);
const TEST_UNIT_READY: &[u8] = &[0];
const COMPARE_AND_WRITE: &[u8] = &[0x89, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
const WRITE_1: &[u8] = &[0x2a, 0, 0, 0, 0, 0, 0, 0, 1];
const WRITE_4: &[u8] = &[0x2a, 0, 0, 0, 0, 0, 0, 0, 4];

struct OneLun(Arc<Lun>);

#[async_trait::async_trait]
impl Targets for OneLun {
    fn names(&self) -> Vec<String> {
        (0..300).map(|number| format!("iqn.t{number}")).collect()
    }

    async fn route(&self, _: &str) -> Route {
        Route::Serve(self.0.clone())
    }
}

/// Reads of sector 0 take `SLOW`.
fn target(authentication: Authentication) -> (Arc<Server>, Arc<MemoryDevice>) {
    let device = Arc::new(MemoryDevice::new(1 << 20));
    device.first_block_delay_ms.store(SLOW.as_millis() as u64, Ordering::SeqCst);
    let targets = Arc::new(OneLun(Lun::new(device.clone(), VolumeId::from_bytes([7; 16]))));
    let access = Access { authentication, initiators: Vec::new() };
    (Arc::new(Server { targets, access, portals: Vec::new(), memory: Default::default() }), device)
}

struct Initiator {
    sender: Sender,
    receiver: Receiver,
    /// The next command number, which is also its tag.
    next: u32,
}

impl Initiator {
    fn connect(server: &Arc<Server>) -> Self {
        let (own, other) = tokio::io::duplex(4 << 20);
        let ((read, write), server) = (tokio::io::split(other), server.clone());
        let local = "gateway".parse().unwrap();
        tokio::spawn(async move {
            server.serve_connection(Box::new(read), Box::new(write), local).await
        });
        let (read, write) = tokio::io::split(own);
        Self {
            sender: Sender::new(Box::new(write)),
            receiver: Receiver::new(Box::new(read)),
            next: 0,
        }
    }

    async fn open(server: &Arc<Server>, isid: u64) -> Self {
        let mut this = Self::connect(server);
        let text = format!("{NORMAL}MaxBurstLength=1024\0FirstBurstLength=1024\0");
        assert_eq!(this.login(LAST_STAGE, isid, &text).await.get(field::LOGIN_STATUS), 0);
        assert_eq!(this.sense_of(TEST_UNIT_READY).await, Some(0x2900));
        this
    }

    async fn send(&mut self, header: Header, data: &[u8]) {
        let header = header.with(field::CMD_SN, self.next);
        self.sender.send(Pdu { header, data: Bytes::copy_from_slice(data) }).await.unwrap();
    }

    /// Answers the pings that precede the next other PDU.
    async fn receive(&mut self) -> Option<Pdu> {
        loop {
            let pdu = self.receiver.next().await.unwrap()?;
            if pdu.header.opcode() != opcode::NOP_IN {
                return Some(pdu);
            }
            self.answer(pdu.header).await;
        }
    }

    async fn answer(&mut self, mut ping: Header) {
        assert_eq!((ping.opcode(), ping.tag()), (opcode::NOP_IN, NO_TAG));
        ping.0[0] = opcode::NOP_OUT | 0x40;
        self.send(ping, &[]).await;
    }

    /// Fills sector 0.
    async fn write(&mut self, byte: u8) {
        self.command(WRITE_1, 512, &[byte; 512]).await;
        assert_eq!(self.sense().await, None);
    }

    /// The descriptors of GET LBA STATUS: first sector, sector count and provisioning status.
    async fn lba_status(&mut self, first: u64, room: u32) -> Vec<(u64, u32, u8)> {
        let cdb = [&[0x9e, 0x12][..], &first.to_be_bytes(), &room.to_be_bytes()].concat();
        self.command(&cdb, room, &[]).await;
        let data = self.receive().await.unwrap().data;
        assert_eq!((&data[..]).get_u32() as usize, data.len() - 4);
        data[8..].chunks(16).map(|mut one| (one.get_u64(), one.get_u32(), one[0])).collect()
    }

    async fn login(&mut self, flags: u8, isid: u64, text: &str) -> Header {
        self.send(immediate(opcode::LOGIN, flags).with_lun(isid << 16), text.as_bytes()).await;
        self.receive().await.unwrap().header
    }

    /// Sends a write if there is `data`, else a read.
    async fn command(&mut self, cdb: &[u8], len: u32, data: &[u8]) {
        let flags = FINAL | if data.is_empty() { 0x40 } else { 0x20 };
        let mut header = Header::new(opcode::COMMAND, flags, self.next);
        header.0[32..32 + cdb.len()].copy_from_slice(cdb);
        self.send(header.with(field::EXPECTED_LEN, len), data).await;
        self.next += 1;
    }

    /// Replaces zeroes in sector 0 with `byte`.
    async fn swap(&mut self, byte: u8) {
        self.command(COMPARE_AND_WRITE, 1024, &[[0; 512], [byte; 512]].concat()).await;
        sleep(Duration::from_millis(1)).await;
    }

    /// The additional sense code of the next response; `None` for success.
    async fn sense(&mut self) -> Option<u16> {
        let Pdu { header, data } = self.receive().await.unwrap();
        (header.0[3] != 0).then(|| u16::from_be_bytes([data[14], data[15]]))
    }

    async fn sense_of(&mut self, cdb: &[u8]) -> Option<u16> {
        self.command(cdb, 0, &[]).await;
        self.sense().await
    }
}

fn immediate(opcode: u8, flags: u8) -> Header {
    Header::new(opcode | 0x40, flags, 1000)
}

#[tokio::test(start_paused = true)]
async fn no_order_of_login_stages_avoids_chap() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("username"), "user").unwrap();
    std::fs::write(dir.path().join("password"), "twelve bytes").unwrap();
    let (server, _) = target(Authentication::Chap(dir.path().into()));
    for keys in ["", "AuthMethod=None\0", "AuthMethod=CHAP\0CHAP_A=5\0CHAP_N=user\0CHAP_R=0x\0"] {
        for flags in 0..=u8::MAX {
            let mut initiator = Initiator::connect(&server);
            loop {
                let response = initiator.login(flags, 1, &format!("{NORMAL}{keys}")).await;
                assert_eq!(response.flags() & FINAL, 0, "{flags:#x} {keys:?}");
                if response.get(field::LOGIN_STATUS) != 0 {
                    break;
                }
            }
            assert!(initiator.receive().await.is_none());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pdu_beyond_the_negotiated_limits_ends_only_its_connection() {
    let (server, device) = target(Authentication::None);
    let mut bystander = Initiator::open(&server, 1).await;
    // Beyond FirstBurstLength, and beyond MaxRecvDataSegmentLength.
    for len in [2048, 2 << 20] {
        let mut initiator = Initiator::open(&server, 2).await;
        initiator.command(WRITE_4, len, &vec![1; len as usize]).await;
        assert!(initiator.receive().await.is_none());
    }
    assert_eq!(bystander.sense_of(TEST_UNIT_READY).await, None);
    assert_eq!(device.contents()[0], 0);
}

#[tokio::test(start_paused = true)]
async fn write_data_is_solicited_in_bursts() {
    let (server, device) = target(Authentication::None);
    let mut initiator = Initiator::open(&server, 1).await;
    initiator.command(WRITE_4, 2048, &[1; 512]).await;
    for (offset, len, byte) in [(512, 1024, 2), (1536, 512, 3)] {
        let mut header = initiator.receive().await.unwrap().header;
        assert_eq!(
            [field::BUFFER_OFFSET, field::DESIRED_LEN].map(|at| header.get(at)),
            [offset, len]
        );
        header.0[0] = opcode::DATA_OUT;
        initiator.send(header.with(field::DATA_SN, 0), &vec![byte; len as usize]).await;
    }
    assert_eq!(initiator.sense().await, None);
    assert_eq!(device.contents()[..2560], [1, 2, 2, 3, 0].map(|byte| [byte; 512]).concat());
}

#[tokio::test(start_paused = true)]
async fn of_two_concurrent_compare_and_writes_one_wins() {
    let (server, device) = target(Authentication::None);
    let (mut first, mut second) =
        (Initiator::open(&server, 1).await, Initiator::open(&server, 2).await);
    first.write(0).await;
    let began = Instant::now();
    first.swap(1).await;
    second.swap(2).await;
    assert_eq!((first.sense().await, second.sense().await), (None, Some(0x1d00)));
    assert!(began.elapsed() >= 2 * SLOW, "the commands overlapped");
    assert_eq!(device.contents()[0], 1);
}

#[tokio::test(start_paused = true)]
async fn an_abort_is_confirmed_only_after_the_write_has_ended() {
    let (server, device) = target(Authentication::None);
    let mut initiator = Initiator::open(&server, 1).await;
    let abort =
        immediate(opcode::TASK_MANAGEMENT, FINAL | 1).with(field::REFERENCED_TAG, initiator.next);
    initiator.swap(1).await;
    initiator.send(abort, &[]).await;
    assert_eq!(initiator.receive().await.unwrap().header.0[..3], [0x22, FINAL, 0]);
    assert_eq!(device.contents()[0], 1);
}

#[tokio::test(start_paused = true)]
async fn no_write_of_a_replaced_session_lands_after_the_new_login() {
    let (server, device) = target(Authentication::None);
    let mut old = Initiator::open(&server, 1).await;
    old.swap(1).await;
    old.command(WRITE_1, 512, &[2; 512]).await;
    let _new = Initiator::open(&server, 1).await;
    assert_eq!(device.contents()[0], 1);
    assert!(old.receive().await.is_none());
    sleep(SLOW).await;
    assert_eq!(device.contents()[0], 1);
}

/// libiscsi reconnects with a new ISID.
#[tokio::test(start_paused = true)]
async fn a_delayed_write_of_an_abandoned_session_does_not_land_after_a_new_login() {
    let (server, device) = target(Authentication::None);
    let mut old = Initiator::open(&server, 1).await;
    let mut new = Initiator::open(&server, 2).await;
    new.write(2).await;
    old.command(WRITE_1, 512, &[1; 512]).await;
    sleep(SLOW).await;
    assert_eq!(device.contents()[0], 2);
    // The waiting write does not block a command that needs the logical unit for itself.
    new.swap(3).await;
    assert_eq!(new.sense().await, Some(0x1d00));
    drop(old);
    sleep(SLOW).await;
    assert_eq!(device.contents()[0], 2);
}

#[tokio::test(start_paused = true)]
async fn a_delayed_write_does_not_land_after_a_failover_to_an_open_session() {
    let (server, device) = target(Authentication::None);
    let (mut dead, mut other) =
        (Initiator::open(&server, 1).await, Initiator::open(&server, 2).await);
    dead.write(1).await;
    sleep(SLOW).await;
    dead.command(WRITE_1, 512, &[2; 512]).await;
    let ping = dead.receiver.next().await.unwrap().unwrap().header;
    sleep(SLOW).await;
    other.write(3).await;
    // The answer was delayed on the dead connection too.
    dead.answer(ping).await;
    sleep(SLOW).await;
    assert_eq!(device.contents()[0], 3);
    // A session that is only slow continues.
    assert_eq!((dead.sense().await, device.contents()[0]), (None, 2));
}

#[tokio::test(start_paused = true)]
async fn the_only_session_is_not_pinged() {
    let mut initiator = Initiator::open(&target(Authentication::None).0, 1).await;
    sleep(SLOW).await;
    initiator.command(WRITE_1, 512, &[1; 512]).await;
    let response = initiator.receiver.next().await.unwrap().unwrap().header;
    assert_eq!(response.opcode(), opcode::COMMAND | opcode::RESPONSE);
}

#[tokio::test(start_paused = true)]
async fn a_reset_aborts_the_incomplete_writes_of_other_sessions() {
    let (server, device) = target(Authentication::None);
    let (mut writer, mut other) =
        (Initiator::open(&server, 1).await, Initiator::open(&server, 2).await);
    let mut requests = Vec::new();
    for _ in 0..2 {
        writer.command(WRITE_4, 2048, &[1; 1024]).await;
        requests.push(writer.receive().await.unwrap().header);
    }
    other.send(immediate(opcode::TASK_MANAGEMENT, FINAL | 5), &[]).await;
    other.receive().await.unwrap();
    for mut header in requests {
        header.0[0] = opcode::DATA_OUT;
        writer.send(header.with(field::DATA_SN, 0), &[1; 1024]).await;
        assert_eq!(writer.sense().await, Some(0x2900));
    }
    assert_eq!(device.contents()[0], 0);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_an_abort_has_overtaken_does_not_land() {
    let (server, device) = target(Authentication::None);
    let mut initiator = Initiator::open(&server, 1).await;
    initiator.next += 1;
    initiator.send(immediate(opcode::TASK_MANAGEMENT, FINAL | 2), &[]).await;
    assert_eq!(initiator.receive().await.unwrap().header.0[..3], [0x22, FINAL, 0]);
    initiator.next -= 1;
    initiator.command(WRITE_1, 512, &[1; 512]).await;
    assert_eq!(initiator.sense_of(TEST_UNIT_READY).await, None);
    assert_eq!(device.contents()[0], 0);
}

#[tokio::test(start_paused = true)]
async fn lba_status_describes_consecutive_extents_from_the_requested_sector() {
    let (server, device) = target(Authentication::None);
    device.grow((3 << 20) + 512);
    // The second extent crosses the end of the first scan step.
    for (sector, count) in [(8, 16), (2040, 16), (6144, 1)] {
        device.write(sector * 512, vec![1; count * 512].into()).await.unwrap();
    }
    let mut initiator = Initiator::open(&server, 1).await;
    let all = [(0, 8, 1), (8, 16, 0), (24, 2016, 1), (2040, 16, 0), (2056, 4088, 1), (6144, 1, 0)];
    assert_eq!(initiator.lba_status(0, 1024).await, all);
    assert_eq!(initiator.lba_status(0, 72).await, all[..4]);
    assert_eq!(initiator.lba_status(9, 24).await, [(9, 15, 0)]);
    assert_eq!(initiator.lba_status(2056, 24).await, all[4..5]);
    let beyond = [&[0x9e, 0x12][..], &6145_u64.to_be_bytes(), &[0, 0, 0, 24]].concat();
    assert_eq!(initiator.sense_of(&beyond).await, Some(0x2100));
}

#[tokio::test(start_paused = true)]
async fn growth_and_resets_are_reported_once_to_every_session() {
    let (server, device) = target(Authentication::None);
    let mut both = [Initiator::open(&server, 1).await, Initiator::open(&server, 2).await];
    device.grow(2 << 20);
    both[0].send(immediate(opcode::TASK_MANAGEMENT, FINAL | 5), &[]).await;
    both[0].receive().await.unwrap();
    for mut initiator in both {
        for expected in [Some(0x2900), Some(0x2a09), None] {
            assert_eq!(initiator.sense_of(TEST_UNIT_READY).await, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_fenced_gateway_hangs_up_instead_of_failing_the_command() {
    let (server, device) = target(Authentication::None);
    let mut initiator = Initiator::open(&server, 1).await;
    device.fenced.store(true, Ordering::SeqCst);
    initiator.swap(1).await;
    assert!(initiator.receive().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_long_list_of_targets_is_continued() {
    let mut initiator = Initiator::connect(&target(Authentication::None).0);
    initiator.login(LAST_STAGE, 1, "InitiatorName=iqn.a\0SessionType=Discovery\0").await;
    let request = |tag| immediate(opcode::TEXT, FINAL).with(field::TRANSFER_TAG, tag);
    initiator.send(request(NO_TAG), b"SendTargets=All\0").await;
    let first = initiator.receive().await.unwrap();
    initiator.send(request(first.header.get(field::TRANSFER_TAG)), &[]).await;
    let last = initiator.receive().await.unwrap();
    assert_eq!((first.header.flags(), last.header.flags()), (CONTINUE, FINAL));
    let text = String::from_utf8([first.data, last.data].concat()).unwrap();
    assert_eq!(text.matches("TargetAddress=gateway:3260,1\0").count(), 300);
}

#[test]
fn digests_detect_every_flipped_bit() {
    let framing = Framing { header_digest: true, data_digest: true, ..Framing::LOGIN };
    let mut parts = VecDeque::new();
    framing.encode(Pdu { header: immediate(0, FINAL), data: vec![0; 32].into() }, &mut parts);
    let bytes = BytesMut::from(&parts.make_contiguous().concat()[..]);
    // The first example of RFC 7143, appendix A.4.
    assert!(bytes.ends_with(&[0xaa, 0x36, 0x91, 0x8a]));
    assert!(matches!(framing.decode(&mut bytes.clone()), Ok(Some(_))));
    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(!matches!(framing.decode(&mut damaged), Ok(Some(_))), "bit {bit}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_is_busy_while_other_sessions_have_the_memory() {
    let mut server = Arc::into_inner(target(Authentication::None).0).unwrap();
    server.memory = crate::Memory::of(2048);
    let server = Arc::new(server);
    let mut stalled = Initiator::open(&server, 1).await;
    let mut other = Initiator::open(&server, 2).await;
    let mut read = async || {
        other.command(&[0x28, 0, 0, 0, 0, 8, 0, 0, 4], 2048, &[]).await;
        let Pdu { header, data } = other.receive().await.unwrap();
        while header.0[3] == 0 && other.receive().await.unwrap().header.flags() & 1 == 0 {}
        (header.0[3], data.is_empty())
    };
    assert_eq!([read().await, read().await], [(0, false); 2]);
    stalled.command(WRITE_4, 2048, &[1; 512]).await;
    assert_eq!(stalled.receive().await.unwrap().header.opcode(), opcode::READY_TO_TRANSFER);
    assert_eq!(read().await, (0x08, true));
    drop(stalled);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(read().await, (0, false));
}

#[tokio::test(start_paused = true)]
async fn a_read_is_charged_what_its_command_names() {
    let mut server = Arc::into_inner(target(Authentication::None).0).unwrap();
    server.memory = crate::Memory::of(1024);
    let mut initiator = Initiator::open(&Arc::new(server), 1).await;
    initiator.command(&[0x28, 0, 0, 0, 0, 8, 0, 0, 4], 512, &[]).await;
    assert_eq!(initiator.receive().await.unwrap().header.0[3], 0x08);
}

#[tokio::test]
async fn one_address_has_a_limited_number_of_unfinished_logins() {
    use tokio::net::{TcpListener, TcpStream};
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(Arc::into_inner(target(Authentication::None).0).unwrap().serve(listener));
    let mut waiting = Vec::new();
    let connect = async || {
        let (read, write) = TcpStream::connect(address).await.unwrap().into_split();
        let (sender, receiver) = (Sender::new(Box::new(write)), Receiver::new(Box::new(read)));
        Initiator { sender, receiver, next: 0 }
    };
    for _ in 0..crate::limits::LOGINS_PER_ADDRESS {
        waiting.push(connect().await);
    }
    assert!(connect().await.receive().await.is_none());
    // The login timeout would have closed this older connection first.
    assert_eq!(waiting[0].login(LAST_STAGE, 1, NORMAL).await.get(field::LOGIN_STATUS), 0);
    assert_eq!(connect().await.login(LAST_STAGE, 2, NORMAL).await.get(field::LOGIN_STATUS), 0);
}
