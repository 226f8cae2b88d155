//! Negotiates the operational parameters of a session (RFC 7143, section 13). Pure.

use crate::pdu::{Framing, SEGMENT_LEN_DEFAULT};
use crate::scsi::TRANSFER_LEN_MAX;
use crate::text::parse_number;

/// The longest data segment that the target receives, and so the most immediate data.
pub const RECEIVE_LEN_MAX: u32 = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub struct Parameters {
    pub framing: Framing,
    /// The longest data segment that the initiator receives.
    pub send_len_max: u32,
    pub burst_len_max: u32,
    pub first_burst_len_max: u32,
    pub immediate_data: bool,
}

impl Default for Parameters {
    fn default() -> Self {
        Self {
            framing: Framing::LOGIN,
            send_len_max: SEGMENT_LEN_DEFAULT,
            burst_len_max: 256 << 10,
            first_burst_len_max: 64 << 10,
            immediate_data: true,
        }
    }
}

impl Parameters {
    /// Takes one offer and returns its answer. Declarations have none.
    pub fn negotiate(&mut self, key: &str, value: &str) -> Option<String> {
        let length = parse_number(value).filter(|len| (512..1 << 24).contains(len));
        let limit = |field: &mut u32, own: u32| {
            *field = length?.min(own);
            Some(field.to_string())
        };
        let choose = |field: &mut bool, on: &str, off: &str| {
            let chosen = value.split(',').find(|offer| [on, off].contains(offer))?;
            *field = chosen == on;
            Some(chosen.to_owned())
        };
        let fixed = |answer: &str| Some(answer.to_owned());
        let answer = match key {
            "InitiatorName" | "InitiatorAlias" | "TargetName" | "SessionType" => return None,
            "MaxRecvDataSegmentLength" => match limit(&mut self.send_len_max, u32::MAX) {
                Some(_) => return None,
                None => None,
            },
            "HeaderDigest" => choose(&mut self.framing.header_digest, "CRC32C", "None"),
            "DataDigest" => choose(&mut self.framing.data_digest, "CRC32C", "None"),
            "ImmediateData" => choose(&mut self.immediate_data, "Yes", "No"),
            "MaxBurstLength" => limit(&mut self.burst_len_max, TRANSFER_LEN_MAX),
            "FirstBurstLength" => limit(&mut self.first_burst_len_max, RECEIVE_LEN_MAX),
            "DefaultTime2Wait" => parse_number(value).map(|seconds| seconds.to_string()),
            "InitialR2T" | "DataPDUInOrder" | "DataSequenceInOrder" => fixed("Yes"),
            "MaxConnections" | "MaxOutstandingR2T" => fixed("1"),
            "ErrorRecoveryLevel" | "DefaultTime2Retain" => fixed("0"),
            "IFMarker" | "OFMarker" | "RDMAExtensions" => fixed("No"),
            "IFMarkInt" | "OFMarkInt" => None,
            "TaskReporting" => fixed("RFC3720"),
            _ => fixed("NotUnderstood"),
        };
        answer.or_else(|| fixed("Reject"))
    }
}
