//! Makes an enum of protobuf messages from a table, with the code that encodes and decodes it like a `oneof`.
//!
//! prost's own `Oneof` needs the numbers a second time in each message that has it, and a number for each member.

/// Members under `wrapped` have no field of their own. The enum must have the methods `wrap` and `unwrapped`, which turn
/// them into other members and back.
macro_rules! table {
    (
        $(#[$doc:meta])* pub enum $name:ident { $($(#[$member_doc:meta])* $member:ident($message:ty) = $field:literal,)* }
        wrapped { $($(#[$wrapped_doc:meta])* $wrapped:ident($content:ty),)* }
    ) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Debug)]
        pub enum $name {
            $($(#[$member_doc])* $member($message),)*
            $($(#[$wrapped_doc])* $wrapped($content),)*
        }

        #[allow(dead_code, reason = "operations are decoded by name, and answers encoded alone")]
        impl $name {
            /// Appends this as a field of a message.
            pub(crate) fn encode_field(&self, out: &mut impl bytes::BufMut) {
                match self {
                    $(Self::$member(message) => prost::encoding::message::encode($field, message, out),)*
                    _ => self.clone().wrap().encode_field(out),
                }
            }

            /// The length of that field.
            pub(crate) fn field_len(&self) -> usize {
                match self {
                    $(Self::$member(message) => prost::encoding::message::encoded_len($field, message),)*
                    _ => self.clone().wrap().field_len(),
                }
            }

            /// Reads a field of a message into `slot`, or skips it if it is not in the table.
            fn merge_field(
                slot: &mut Option<Self>,
                field: u32,
                wire_type: prost::encoding::WireType,
                bytes: &mut impl bytes::Buf,
                context: prost::encoding::DecodeContext,
            ) -> Result<(), prost::DecodeError> {
                match field {
                    $($field => {
                        // Protobuf merges a field that comes twice.
                        let mut message = match slot.take().map(Self::wrap) {
                            Some(Self::$member(message)) => message,
                            _ => Default::default(),
                        };
                        prost::encoding::message::merge(wire_type, &mut message, bytes, context)?;
                        *slot = Some(Self::$member(message).unwrapped());
                        Ok(())
                    })*
                    _ => prost::encoding::skip_field(wire_type, field, bytes, context),
                }
            }

            /// The decoder for the message of the member with this name.
            fn decoder_of_member(name: &str) -> Option<Decoder<Self>> {
                match name {
                    $(stringify!($member) => Some(|bytes| Ok(Self::$member(prost::Message::decode(bytes)?).unwrapped())),)*
                    _ => None,
                }
            }

            /// The message alone, with the prefix that gRPC puts before it.
            fn framed(&self) -> Bytes {
                match self {
                    $(Self::$member(message) => crate::frame::framed(message),)*
                    _ => self.clone().wrap().framed(),
                }
            }
        }
    };
}
