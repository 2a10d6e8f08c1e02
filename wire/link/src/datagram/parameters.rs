//! The type-length-value parameters of long datagrams (docs/reference/protocol.md#handshake).
//!
//! A HELLO is padded with a reserved type (GREASE), so every handshake exercises the skipping of unknown types.

use bytes::BufMut;
use haystack_base::codec::{DecodeError, Reader};

use super::{COOKIE_MAX_BYTES, Versions};
use crate::keys::ResetToken;

pub(super) const CRITICAL: u16 = 0x8000;
pub(super) const VERSIONS_TYPE: u16 = CRITICAL | 1;
pub(super) const FEATURES_TYPE: u16 = 2;
pub(super) const RANDOM_TYPE: u16 = CRITICAL | 3;
pub(super) const COOKIE_TYPE: u16 = 4;
const RESET_TOKEN_TYPE: u16 = 5;
const SESSION_TYPE: u16 = CRITICAL | 6;
const MESSAGE_TYPE: u16 = CRITICAL | 7;
pub(super) const LEVELS_TYPE: u16 = 8;
/// The first of 256 types that are reserved for padding (GREASE).
pub(super) const GREASE_TYPE: u16 = 0x2a00;
const PARAMETER_HEADER_BYTES: usize = 4;

/// The feature levels that a program works with. Two programs may link if they have one in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Levels {
    /// The lowest level that the other end must support.
    pub oldest: u32,
    /// The highest level that the program supports.
    pub latest: u32,
}

/// The parameters of a long datagram. Each occurs at most once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Parameters<'a> {
    /// The wire versions that the sender supports. Required in HELLO and WELCOME.
    pub versions: Option<Versions>,
    /// The sender's [feature bits](crate::FEATURES).
    pub features: Option<u64>,
    /// The sender's feature levels, in a HELLO, RETRY or WELCOME.
    pub levels: Option<Levels>,
    /// The sender's contribution to key derivation: `random_a` in a HELLO, `random_b` in a WELCOME.
    pub random: Option<[u8; 16]>,
    /// The cookie of a RETRY, which the initiator echoes in its next HELLO. At most [`COOKIE_MAX_BYTES`].
    pub cookie: Option<&'a [u8]>,
    /// The token that authenticates a RESET of the sender's connection ID. Absent on unsealed networks.
    pub reset_token: Option<ResetToken>,
    /// In a WELCOME: the responder's current session with the initiator, or 0.
    pub session: Option<u64>,
    /// A message outside any association. At most 65,535 bytes.
    pub message: Option<&'a [u8]>,
}

impl<'a> Parameters<'a> {
    /// Appends the parameters.
    ///
    /// # Panics
    /// If the cookie or the message is too long.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        if let Some(versions) = self.versions {
            put_parameter(out, VERSIONS_TYPE, &[versions.min, versions.max]);
        }
        if let Some(features) = self.features {
            put_parameter(out, FEATURES_TYPE, &features.to_be_bytes());
        }
        if let Some(random) = self.random {
            put_parameter(out, RANDOM_TYPE, &random);
        }
        if let Some(cookie) = self.cookie {
            assert!(cookie.len() <= COOKIE_MAX_BYTES, "a cookie of {} bytes", cookie.len());
            put_parameter(out, COOKIE_TYPE, cookie);
        }
        if let Some(token) = self.reset_token {
            put_parameter(out, RESET_TOKEN_TYPE, &token.0);
        }
        if let Some(session) = self.session {
            put_parameter(out, SESSION_TYPE, &session.to_be_bytes());
        }
        if let Some(Levels { oldest, latest }) = self.levels {
            put_parameter(out, LEVELS_TYPE, [oldest.to_be_bytes(), latest.to_be_bytes()].as_flattened());
        }
        if let Some(message) = self.message {
            put_parameter(out, MESSAGE_TYPE, message);
        }
    }

    /// Reads parameters to the end of `bytes`.
    ///
    /// # Errors
    /// If a parameter is unknown and critical, duplicated, of the wrong length, or truncated.
    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let mut parameters = Self::default();
        while reader.remaining() > 0 {
            let kind = reader.u16("parameter type")?;
            let len = reader.u16("parameter length")?;
            let mut value = Reader::new(reader.take(usize::from(len), "parameter")?);
            match kind {
                VERSIONS_TYPE => {
                    let versions = Versions { min: value.u8("versions")?, max: value.u8("versions")? };
                    once(&mut parameters.versions, versions)?;
                }
                FEATURES_TYPE => once(&mut parameters.features, value.u64("features")?)?,
                LEVELS_TYPE => {
                    let levels = Levels { oldest: value.u32("levels")?, latest: value.u32("levels")? };
                    once(&mut parameters.levels, levels)?;
                }
                RANDOM_TYPE => once(&mut parameters.random, value.array("random")?)?,
                COOKIE_TYPE if usize::from(len) > COOKIE_MAX_BYTES => {
                    return Err(DecodeError::TooLong("cookie"));
                }
                COOKIE_TYPE => once(&mut parameters.cookie, value.take(usize::from(len), "cookie")?)?,
                RESET_TOKEN_TYPE => {
                    once(&mut parameters.reset_token, ResetToken(value.array("reset token")?))?;
                }
                SESSION_TYPE => once(&mut parameters.session, value.u64("session")?)?,
                MESSAGE_TYPE => once(&mut parameters.message, value.take(usize::from(len), "message")?)?,
                _ if kind & CRITICAL != 0 => return Err(DecodeError::Invalid("critical parameter")),
                _ => continue,
            }
            value.finish("parameter")?;
        }
        Ok(parameters)
    }
}

fn once<T>(place: &mut Option<T>, value: T) -> Result<(), DecodeError> {
    if place.replace(value).is_some() { Err(DecodeError::Invalid("repeated parameter")) } else { Ok(()) }
}

fn put_parameter(out: &mut Vec<u8>, kind: u16, value: &[u8]) {
    out.put_u16(kind);
    out.put_u16(u16::try_from(value.len()).expect("a parameter holds less than 64 KiB"));
    out.put_slice(value);
}

/// Pads the datagram that begins at `start` to at least `len` bytes with a GREASE parameter.
pub(crate) fn put_grease(out: &mut Vec<u8>, start: usize, len: usize, counter: u64) {
    let missing = (start + len).saturating_sub(out.len());
    if missing > 0 {
        out.put_u16(GREASE_TYPE | (counter & 0xff) as u16);
        let padding = missing.saturating_sub(PARAMETER_HEADER_BYTES);
        out.put_u16(u16::try_from(padding).expect("padding goes up to one datagram"));
        out.put_bytes(0, padding);
    }
}
