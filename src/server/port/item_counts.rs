//! Counts the items in the repeated fields of a request before it is decoded.
//!
//! An empty item has two bytes on the wire, and hundreds when it is decoded. So the limit on the length of a message does not limit
//! its memory. The counter follows the descriptors of the API, and so knows each repeated field, at any depth.

use prost::{
    Message as _,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use prost_reflect::prost_types::{
    DescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};
use std::{collections::BTreeMap, sync::LazyLock};

/// Most items in a request to another service than `Kv`. A list of all partitions fits.
pub(crate) const ADMIN_ITEMS_MAX: usize = 250_000;
/// One request of a pipeline.
const PIPELINED: &str = ".meridian.v1.Request";
/// prost refuses deeper messages.
const DEPTH_MAX: usize = 100;

/// Meridian's own API.
pub(crate) static OWN_API: LazyLock<Schema> = LazyLock::new(|| {
    let mut schema = Schema::of(meridian_proto::DESCRIPTORS);

    // Operations that are newer than the message `Request` are not in its descriptor.
    let content = FieldContent::Message(".meridian.v1.SnapshotRequest".to_owned());
    let snapshot = CountedField { name: "snapshot".to_owned(), is_repeated: false, content };
    schema.fields.entry(PIPELINED.to_owned()).or_default().insert(21, snapshot);
    schema
});
/// etcd's API.
pub(crate) static ETCD_API: LazyLock<Schema> = LazyLock::new(|| Schema::of(meridian_etcd::DESCRIPTORS));

/// A request has too many items.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TooManyItems<'a> {
    /// The field in which the limit was passed.
    pub(crate) field: &'a str,
}

/// The fields that hold items or further messages.
#[derive(Default)]
pub(crate) struct Schema {
    /// By the full name of their message, with a leading dot, and by their number.
    fields: BTreeMap<String, BTreeMap<u32, CountedField>>,
    /// The message that each method takes, by its path.
    inputs: BTreeMap<String, String>,
}

struct CountedField {
    name: String,
    is_repeated: bool,
    content: FieldContent,
}

/// What the bytes of a field with a length hold.
enum FieldContent {
    Text,
    Message(String),
    Varints,
    /// Numbers with this many bytes each.
    Fixed(usize),
}

impl Schema {
    fn of(descriptors: &[u8]) -> Self {
        let mut schema = Self::default();
        for file in FileDescriptorSet::decode(descriptors).expect("the build has made the descriptors").file {
            let package = file.package();
            file.message_type.iter().for_each(|message| schema.add(&format!(".{package}"), message));
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{package}.{}/{}", service.name(), method.name());
                    schema.inputs.insert(path, method.input_type().to_owned());
                }
            }
        }
        schema
    }

    fn add(&mut self, scope: &str, message: &DescriptorProto) {
        let name = format!("{scope}.{}", message.name());
        message.nested_type.iter().for_each(|nested| self.add(&name, nested));

        for field in &message.field {
            let content = match field.r#type() {
                Type::Message => FieldContent::Message(field.type_name().to_owned()),
                Type::String | Type::Bytes => FieldContent::Text,
                Type::Fixed32 | Type::Sfixed32 | Type::Float => FieldContent::Fixed(4),
                Type::Fixed64 | Type::Sfixed64 | Type::Double => FieldContent::Fixed(8),
                _ => FieldContent::Varints,
            };
            let is_repeated = field.label() == Label::Repeated;
            if is_repeated || matches!(content, FieldContent::Message(_)) {
                let counted = CountedField { name: field.name().to_owned(), is_repeated, content };
                self.fields.entry(name.clone()).or_default().insert(field.number().cast_unsigned(), counted);
            }
        }
    }

    /// Subtracts the items of a message from `left`. Stops at damaged bytes, as the decoder will.
    fn count(&self, message: &str, mut bytes: &[u8], left: &mut usize, depth: usize) -> Result<(), TooManyItems<'_>> {
        let Some(fields) = self.fields.get(message).filter(|_| depth <= DEPTH_MAX) else { return Ok(()) };

        while let Some((number, body)) = next_field(&mut bytes) {
            let Some(field) = fields.get(&number) else { continue };
            let items = match (&field.content, body) {
                _ if !field.is_repeated => 0,
                // Only the last byte of a number lacks the high bit.
                (FieldContent::Varints, Some(packed)) => packed.iter().filter(|byte| **byte < 0x80).count(),
                (FieldContent::Fixed(size), Some(packed)) => packed.len() / size,
                _ => 1,
            };
            *left = left.checked_sub(items).ok_or(TooManyItems { field: &field.name })?;

            if let (FieldContent::Message(inner), Some(body)) = (&field.content, body) {
                self.count(inner, body, left, depth + 1)?;
            }
        }
        Ok(())
    }
}

/// The number of the next field, and its bytes if it has a length. `None`: the message has ended, or is damaged.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    if bytes.is_empty() {
        return None;
    }

    let (number, wire_type) = decode_key(bytes).ok()?;
    if wire_type != WireType::LengthDelimited {
        return skip_field(wire_type, number, bytes, DecodeContext::default()).ok().map(|()| (number, None));
    }
    let length = usize::try_from(decode_varint(bytes).ok()?).ok()?;
    Some((number, Some(bytes.split_off(..length)?)))
}

/// Checks the request of the method at `path`.
///
/// # Errors
/// When all its repeated fields together have more than `items_max` items.
#[inline]
pub(crate) fn check_call(
    schema: &'static LazyLock<Schema>,
    path: &str,
    request: &[u8],
    mut items_max: usize,
) -> Result<(), TooManyItems<'static>> {
    // Each item has a byte at least. So most requests need no look.
    if request.len() <= items_max {
        return Ok(());
    }
    schema.inputs.get(path).map_or(Ok(()), |message| schema.count(message, request, &mut items_max, 0))
}

/// Most items in a request to `Kv`: the three lists of a transaction fit, and the names of all keyspaces. A smaller excess gets its
/// error after decoding.
pub(crate) const fn row_items_max(batch_items_max: usize) -> usize {
    3 * batch_items_max + 8_192
}

/// As [`check_call`], for one request in a message of a pipeline.
#[inline]
pub(crate) fn check_pipelined(request: &[u8], mut items_max: usize) -> Result<(), TooManyItems<'static>> {
    if request.len() <= items_max {
        return Ok(());
    }
    OWN_API.count(PIPELINED, request, &mut items_max, 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_proto::{batch::request_body, op::Op};
    use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, MessageDescriptor, Value};

    const ITEMS: usize = 50;

    /// A message in which only this repeated field is set.
    fn filled(kind: &MessageDescriptor, field: &FieldDescriptor) -> Vec<u8> {
        if field.is_map() {
            return wrapped(field, &[]).repeat(ITEMS);
        }
        let mut message = DynamicMessage::new(kind.clone());
        message.set_field(field, Value::List(vec![Value::default_value(&field.kind()); ITEMS]));
        message.encode_to_vec()
    }

    fn wrapped(field: &FieldDescriptor, inner: &[u8]) -> Vec<u8> {
        let mut outer = Vec::new();
        prost::encoding::bytes::encode(field.number(), &inner.to_vec(), &mut outer);
        outer
    }

    /// For each repeated field in or below a message: its name, and a message in which it is filled.
    fn cases(kind: &MessageDescriptor, depth: usize) -> Vec<(String, Vec<u8>)> {
        let mut found = Vec::new();
        for field in kind.fields() {
            if field.is_list() || field.is_map() {
                found.push((field.name().to_owned(), filled(kind, &field)));
            }
            if let Some(inner) = field.kind().as_message().filter(|_| depth > 0) {
                found.extend(cases(inner, depth - 1).into_iter().map(|(name, bytes)| (name, wrapped(&field, &bytes))));
            }
        }
        found
    }

    #[test]
    fn each_repeated_field_of_each_request_of_both_apis_is_counted() {
        for (schema, descriptors) in [(&OWN_API, meridian_proto::DESCRIPTORS), (&ETCD_API, meridian_etcd::DESCRIPTORS)]
        {
            let mut tried = 0;
            for service in DescriptorPool::decode(descriptors).unwrap().services() {
                for method in service.methods() {
                    let path = format!("/{}/{}", service.full_name(), method.name());
                    for (name, bytes) in cases(&method.input(), 4) {
                        assert_eq!(check_call(schema, &path, &bytes, ITEMS - 1).unwrap_err().field, name, "{path}");
                        assert_eq!(check_call(schema, &path, &bytes, ITEMS + 4), Ok(()), "{path} {name}");
                        tried += 1;
                    }
                }
            }
            assert!(tried > 10, "{tried}");
        }
    }

    #[test]
    fn each_operation_is_counted_in_a_pipeline() {
        let pool = DescriptorPool::decode(meridian_proto::DESCRIPTORS).unwrap();
        for method in pool.get_service_by_name("meridian.v1.Kv").unwrap().methods() {
            let Some(decode) = Op::decoder(method.name()) else { continue };
            for (name, bytes) in cases(&method.input(), 4) {
                let request = request_body(None, Some(&decode(bytes.into()).unwrap()));
                assert_eq!(check_pipelined(&request, ITEMS - 1).unwrap_err().field, name, "{}", method.name());
            }
        }
    }

    #[test]
    fn a_field_that_is_repeated_on_the_wire_adds_up() {
        // Decoders merge all these batches into one.
        let pool = DescriptorPool::decode(meridian_proto::DESCRIPTORS).unwrap();
        let batch = pool.get_message_by_name("meridian.v1.Request").unwrap().get_field_by_name("write").unwrap();
        let request = wrapped(&batch, &[0x12, 0]).repeat(ITEMS);
        assert_eq!(check_pipelined(&request, ITEMS), Ok(()));
        assert_eq!(check_pipelined(&request, ITEMS - 1).unwrap_err().field, "items");
    }
}
