//! Text requests, which list targets (RFC 7143, appendix C). Pure.

use bytes::Bytes;
use curve_types::Portal;

use crate::login::{PORTAL_GROUP, Parameters};
use crate::pdu::{CONTINUE, FINAL, NO_TAG, Pdu, ProtocolError, field};
use crate::text::{self, Keys, put};

pub struct Discovery {
    targets: Vec<String>,
    portals: Vec<Portal>,
    /// The parts of a continued request.
    request: Vec<u8>,
    /// The unsent part of the response.
    response: Bytes,
}

impl Discovery {
    pub fn new(targets: Vec<String>, portals: Vec<Portal>) -> Self {
        Self { targets, portals, request: Vec::new(), response: Bytes::new() }
    }

    pub fn on_request(
        &mut self,
        Pdu { header, data }: &Pdu,
        parameters: &mut Parameters,
    ) -> Result<Pdu, ProtocolError> {
        if header.get(field::TRANSFER_TAG) == NO_TAG {
            self.request.clear();
            self.response.clear();
        }
        text::append(&mut self.request, data)?;
        if header.flags() & CONTINUE == 0 && !self.request.is_empty() {
            let request = std::mem::take(&mut self.request);
            self.response = self.answer(Keys::parse(&request)?, parameters).into();
        }
        let data =
            self.response.split_to(self.response.len().min(parameters.send_len_max as usize));
        let flags = if self.response.is_empty() { header.flags() & FINAL } else { CONTINUE };
        let transfer_tag = if flags == FINAL { NO_TAG } else { 1 };
        Ok(Pdu { header: header.response(flags).with(field::TRANSFER_TAG, transfer_tag), data })
    }

    fn answer(&self, mut keys: Keys<'_>, parameters: &mut Parameters) -> Vec<u8> {
        let mut out = Vec::new();
        if let Some(wanted) = keys.take("SendTargets").map(str::to_lowercase) {
            for name in self.targets.iter().filter(|name| ["all", "", name].contains(&&*wanted)) {
                put(&mut out, "TargetName", name);
                for portal in &self.portals {
                    put(&mut out, "TargetAddress", format!("{portal},{PORTAL_GROUP}"));
                }
            }
        }
        for (key, value) in keys.0 {
            // No other parameter may change after the login.
            if key != "MaxRecvDataSegmentLength" || parameters.negotiate(key, value).is_some() {
                put(&mut out, key, "Reject");
            }
        }
        out
    }
}
