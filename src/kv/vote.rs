//! Encodes votes for the way from a participant to the coordinator.

use super::checks::Failed;
use super::codec::{DecodeError, Reader, copy, list, option, put_bytes, put_list, put_option, put_u64};
use super::lock::Lock;
use super::reply::{self, Preview, Vote};

const PREPARED: u8 = 1;
const UNMET: u8 = 2;
const LOCKED: u8 = 3;
const WANTED: u8 = 4;
const FULL: u8 = 5;
const OVER: u8 = 6;
const ANSWERED: u8 = 7;
const COMMITTED: u8 = 8;
const ABORTED: u8 = 9;
const FINISHED: u8 = 10;

impl Preview {
    /// Bytes of the previous row that it contains.
    #[must_use]
    pub fn previous_bytes(&self) -> u64 {
        self.found.previous.as_ref().map_or(0, |row| row.value.len() as u64)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        reply::encode_item(&self.found, out);
        out.push(u8::from(self.keeps_version));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { found: reply::decode_item(reader)?, keeps_version: reader.flag()? })
    }
}

impl Vote {
    /// Encodes the vote.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let out = &mut bytes;
        match self {
            Self::Prepared { at, previews } => {
                out.push(PREPARED);
                put_u64(out, *at);
                put_list(out, previews, Preview::encode);
            }
            Self::Unmet { failed, refusal, previews } => {
                out.push(UNMET);
                failed.encode(out);
                put_option(out, refusal.clone().map(Err).as_ref(), reply::encode);
                put_list(out, previews, Preview::encode);
            }
            Self::Locked(lock) => {
                out.push(LOCKED);
                lock.encode(out);
            }
            Self::Wanted => out.push(WANTED),
            Self::Full => out.push(FULL),
            Self::Over { horizon } => {
                out.push(OVER);
                put_u64(out, *horizon);
            }
            Self::Answered(answer) => {
                out.push(ANSWERED);
                reply::encode(answer, out);
            }
            Self::Committed(version) => {
                out.push(COMMITTED);
                put_u64(out, *version);
            }
            Self::Aborted => out.push(ABORTED),
            Self::Finished { end } => {
                out.push(FINISHED);
                put_option(out, end.as_ref(), |end, out| put_bytes(out, end));
            }
        }
        bytes
    }

    /// Decodes a vote.
    ///
    /// # Errors
    /// When the bytes are damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let reader = &mut Reader::new(bytes);
        let vote = match reader.u8()? {
            PREPARED => Self::Prepared { at: reader.u64()?, previews: list(reader, Preview::decode)? },
            UNMET => Self::Unmet {
                failed: Failed::decode(reader)?,
                refusal: option(reader, reply::decode)?.and_then(Result::err),
                previews: list(reader, Preview::decode)?,
            },
            LOCKED => Self::Locked(Lock::decode(reader)?),
            WANTED => Self::Wanted,
            FULL => Self::Full,
            OVER => Self::Over { horizon: reader.u64()? },
            ANSWERED => Self::Answered(reply::decode(reader)?),
            COMMITTED => Self::Committed(reader.u64()?),
            ABORTED => Self::Aborted,
            FINISHED => Self::Finished { end: option(reader, copy)? },
            _ => return reader.fail("an unknown vote"),
        };
        reader.end().map(|()| vote)
    }
}
