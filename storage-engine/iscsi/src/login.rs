//! The login phase (RFC 7143, sections 6.3, 11.12 and 11.13), as a state machine without IO.

mod chap;
mod parameters;

use curve_types::Portal;

pub use self::chap::Chap;
pub use self::parameters::Parameters;
use self::parameters::RECEIVE_LEN_MAX;
use crate::Access;
use crate::pdu::{CONTINUE, FINAL, Header, Pdu, ProtocolError, SEGMENT_LEN_DEFAULT, field};
use crate::session::Numbers;
use crate::text::{self, Keys, put};

const SECURITY: u8 = 0;
const OPERATIONAL: u8 = 1;
const FULL_FEATURE: u8 = 3;
/// All gateways form one portal group.
pub const PORTAL_GROUP: u16 = 1;
/// Ends an exchange that makes no progress. A login takes about four requests.
const REQUESTS_MAX: u32 = 16;

/// Status class and detail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Status {
    MovedTemporarily = 0x0101,
    InitiatorError = 0x0200,
    AuthenticationFailure = 0x0201,
    AuthorizationFailure = 0x0202,
    NotFound = 0x0203,
    UnsupportedVersion = 0x0205,
    MissingParameter = 0x0207,
    UnsupportedSessionType = 0x0209,
    NoSuchSession = 0x020a,
    ServiceUnavailable = 0x0301,
}

/// A failed login, with its cause for the log.
#[derive(Debug)]
pub struct Refusal(pub Status, pub String);

fn refuse<T>(status: Status, cause: &str) -> Result<T, Refusal> {
    Err(Refusal(status, cause.to_owned()))
}

impl From<ProtocolError> for Refusal {
    fn from(error: ProtocolError) -> Self {
        Self(Status::InitiatorError, error.to_string())
    }
}

/// The flags and text of a successful response.
pub struct Answer(u8, Vec<u8>);

impl Answer {
    pub fn ends_login(&self) -> bool {
        self.0 & 3 == FULL_FEATURE
    }
}

pub struct Login<'a> {
    access: &'a Access,
    chap: Chap,
    /// The latest request.
    request: Header,
    requests: u32,
    stage: u8,
    /// The parts of a continued request.
    text: Vec<u8>,
    /// In lower case. Empty until the first request is complete.
    pub initiator: String,
    /// In lower case. `None` in a discovery session.
    pub target: Option<String>,
    pub parameters: Parameters,
    pub numbers: Numbers,
}

impl<'a> Login<'a> {
    pub fn new(access: &'a Access, chap: Chap, first: Header) -> Self {
        Self {
            access,
            chap,
            request: first,
            requests: 0,
            stage: first.flags() >> 2 & 3,
            text: Vec::new(),
            initiator: String::new(),
            target: None,
            parameters: Parameters::default(),
            numbers: Numbers::new(first.get(field::CMD_SN), first.get(field::EXP_STAT_SN)),
        }
    }

    /// The initiator's part of the session id.
    pub fn isid(&self) -> u64 {
        self.request.lun() >> 16
    }

    pub fn on_request(&mut self, Pdu { header, data }: &Pdu) -> Result<Answer, Refusal> {
        (self.request, self.requests) = (*header, self.requests + 1);
        let next = self.validate(header)?;
        text::append(&mut self.text, data)?;
        let (mut flags, mut out) = (self.stage << 2, Vec::new());
        if header.flags() & CONTINUE != 0 {
            return Ok(Answer(flags, out));
        }
        let text = std::mem::take(&mut self.text);
        let mut keys = Keys::parse(&text)?;
        if self.initiator.is_empty() {
            self.identify(&mut keys, &mut out)?;
        }
        if self.stage == SECURITY {
            let checked = self.chap.on_keys(&mut keys, &mut out);
            checked.or_else(|cause| refuse(Status::AuthenticationFailure, cause))?;
        } else if !self.chap.is_authenticated() {
            return refuse(Status::AuthenticationFailure, "the initiator does not offer CHAP");
        } else if self.parameters.framing.receive_len_max != RECEIVE_LEN_MAX {
            self.parameters.framing.receive_len_max = RECEIVE_LEN_MAX;
            put(&mut out, "MaxRecvDataSegmentLength", RECEIVE_LEN_MAX);
        }
        for (key, value) in keys.0 {
            self.parameters.negotiate(key, value).inspect(|answer| put(&mut out, key, answer));
        }
        if out.len() > SEGMENT_LEN_DEFAULT as usize {
            return refuse(Status::InitiatorError, "the request has too many keys");
        }
        if let Some(next) = next.filter(|_| self.chap.is_authenticated()) {
            flags |= FINAL | next;
            self.stage = next;
        }
        Ok(Answer(flags, out))
    }

    /// Returns the stage that the initiator wants to enter.
    fn validate(&self, header: &Header) -> Result<Option<u8>, Refusal> {
        let (flags, version_min) = (header.flags(), header.0[3]);
        if version_min != 0 {
            return refuse(Status::UnsupportedVersion, "the protocol version is not 0");
        }
        if header.lun() as u16 != 0 {
            return refuse(Status::NoSuchSession, "a session has only one connection");
        }
        let next = (flags & FINAL != 0).then_some(flags & 3);
        let is_valid = matches!(
            (self.stage, next),
            (SECURITY | OPERATIONAL, None | Some(FULL_FEATURE)) | (SECURITY, Some(OPERATIONAL))
        );
        if !is_valid || flags >> 2 & 3 != self.stage || self.requests > REQUESTS_MAX {
            return refuse(Status::InitiatorError, "the login stages are out of order");
        }
        Ok(next)
    }

    fn identify(&mut self, keys: &mut Keys<'_>, out: &mut Vec<u8>) -> Result<(), Refusal> {
        let kind = keys.take("SessionType").unwrap_or("Normal");
        let mut name = |key: &str| match keys.take(key) {
            Some(name) if (1..=255).contains(&name.len()) => Ok(name.to_lowercase()),
            _ => refuse(Status::MissingParameter, &format!("{key} is missing or too long")),
        };
        self.initiator = name("InitiatorName")?;
        match kind {
            "Discovery" => {}
            "Normal" => {
                self.target = Some(name("TargetName")?);
                put(out, "TargetPortalGroupTag", PORTAL_GROUP);
            }
            _ => return refuse(Status::UnsupportedSessionType, "the session type is unknown"),
        }
        if !self.access.allows(&self.initiator) {
            return refuse(Status::AuthorizationFailure, "the initiator is not in the allow-list");
        }
        Ok(())
    }

    /// `session` is the target's part of the session id: 0, except in the last response.
    pub fn respond(&mut self, Answer(flags, text): Answer, session: u16) -> Pdu {
        let header = self.request.response(flags).with_lun(self.isid() << 16 | u64::from(session));
        Pdu { header: self.numbers.stamp_status(header), data: text.into() }
    }

    /// The last response of a login that failed or is redirected to `portal`.
    pub fn reject(&mut self, status: Status, portal: Option<&Portal>) -> Pdu {
        let mut text = Vec::new();
        if let Some(portal) = portal {
            put(&mut text, "TargetAddress", format!("{portal},{PORTAL_GROUP}"));
        }
        let Pdu { header, data } = self.respond(Answer(self.request.flags() & 0x0c, text), 0);
        Pdu { header: header.with(field::LOGIN_STATUS, (status as u32) << 16), data }
    }
}
