//! The encoding of a table, which the checkpoints of format 0 and the pages of format 1 share.

use std::sync::Arc;

use curve_types::BLOCKS_PER_CHUNK;

use super::{Table, TableBlock};
use crate::codec::{Get, Malformed, Put};
use crate::map::images::{Image, Kind, TableArea};

/// A plain list, changes to a long image, or changes to one of an image's short tables.
const FORM_LIST: u8 = 1;
const FORM_IMAGE: u8 = 2;
const FORM_SHORT: u8 = 3;

impl Table {
    pub fn is_form(form: u8) -> bool {
        (FORM_LIST..=FORM_SHORT).contains(&form)
    }

    pub fn form(&self) -> u8 {
        match self.image().map(|image| image.kind()) {
            None => FORM_LIST,
            Some(Kind::Long(_)) => FORM_IMAGE,
            Some(Kind::Short) => FORM_SHORT,
        }
    }

    /// Encodes all but the id and the form.
    pub fn encode(&self, bytes: &mut impl Put) {
        if let Some(image) = self.image() {
            bytes.put_u16(self.count);
            bytes.put_u16(match image.kind() {
                Kind::Long(count) => count,
                Kind::Short => self.nth,
            });
            bytes.put_u32(image.crc());
            image.places().iter().for_each(|place| bytes.put_u32(*place));
        }
        bytes.put_u16(self.changes.len() as u16);
        for (index, block) in &self.changes {
            bytes.put_u16(*index);
            block.put(bytes);
        }
    }

    pub fn decode<G: Get>(
        form: u8,
        bytes: &mut G,
        area: &Arc<TableArea>,
    ) -> Result<Self, G::Error> {
        let (place, count) = match form {
            FORM_LIST => (None, None),
            FORM_IMAGE => {
                let (count, listed) = (bytes.u16()?, bytes.u16()?);
                (Some((decode_image(Kind::Long(listed), bytes, area)?, 0)), Some(count))
            }
            FORM_SHORT => {
                let (count, nth) = (bytes.u16()?, bytes.u16()?);
                (Some((decode_image(Kind::Short, bytes, area)?, nth)), Some(count))
            }
            _ => return Err(Malformed("a table has an unknown form").into()),
        };
        let listed = bytes.u16()?;
        let count = count.unwrap_or(listed);
        if u64::from(listed.max(count)) > BLOCKS_PER_CHUNK {
            return Err(Malformed("a chunk's number of blocks is out of range").into());
        }
        let mut items = vec![0; usize::from(listed) * TableBlock::LISTED_LEN];
        bytes.fill(&mut items)?;
        let changes = Self::changes_from(&items, place.is_some())?;
        Ok(match place {
            Some(place) => Self::on_image(place, changes, count),
            None => Self::listed(changes),
        })
    }

    /// Decodes list items. Holes are valid only if the table has an image.
    pub fn changes_from(
        bytes: &[u8],
        has_image: bool,
    ) -> Result<Vec<(u16, TableBlock)>, Malformed> {
        let changes: Vec<_> = bytes.as_chunks().0.iter().map(TableBlock::from_listed).collect();
        let is_in_range =
            changes.last().is_none_or(|(last, _)| u64::from(*last) < BLOCKS_PER_CHUNK);
        if !is_in_range || !changes.is_sorted_by(|one, next| one.0 < next.0) {
            return Err(Malformed("a chunk's block index is out of range or order"));
        }
        if !has_image && changes.iter().any(|(_, block)| block.is_hole()) {
            return Err(Malformed("a hole is listed"));
        }
        Ok(changes)
    }
}

fn decode_image<G: Get>(
    kind: Kind,
    bytes: &mut G,
    area: &Arc<TableArea>,
) -> Result<Arc<Image>, G::Error> {
    if matches!(kind, Kind::Long(count) if count == 0 || u64::from(count) > BLOCKS_PER_CHUNK) {
        return Err(Malformed("an image's number of blocks is out of range").into());
    }
    let crc = bytes.u32()?;
    let places: Result<Vec<u32>, G::Error> = (0..kind.places_len()).map(|_| bytes.u32()).collect();
    Ok(area.found(&places?, kind, crc)?)
}
