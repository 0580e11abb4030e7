//! Whole files, as people have them.

use super::*;
use crate::text::KeyText;
use meridian_base::key::{KeyKind, integer_key};
use meridian_proto::v1;
use proptest::prelude::*;

pub(super) const BYTES: KeyText = KeyText::new(KeyKind::Bytes);
pub(super) const INTEGERS: KeyText = KeyText::new(KeyKind::Integer { max: u64::MAX });

/// What was read of a file.
#[derive(Default, Debug)]
pub(super) struct Read {
    pub(super) parsed: Vec<Parsed>,
    /// Each as `key=value`, with `|` between them.
    pub(super) rows: String,
    /// Each as `line: text`.
    pub(super) notes: String,
    pub(super) error: String,
}

pub(super) fn read_with(keys: KeyText, options: &ReadOptions, file: impl AsRef<[u8]>) -> Read {
    let mut read = Read::default();
    let result = RowReader::open(std::io::Cursor::new(file.as_ref().to_vec()), keys, options).and_then(|mut reader| {
        loop {
            let next = reader.next_row();
            reader.notes().for_each(|(line, note)| read.notes += &format!("{line}: {note}\n"));
            let Some((_, row)) = next? else { return Ok(()) };
            read.parsed.push(row);
        }
    });
    read.error = result.err().map(|error| format!("{}: {}", error.line, error.message)).unwrap_or_default();
    let text = |row: &Parsed| format!("{}={}", keys.tsv(&row.key), String::from_utf8_lossy(&row.value));
    read.rows = read.parsed.iter().map(text).collect::<Vec<_>>().join("|");
    read
}

pub(super) fn read(file: impl AsRef<[u8]>) -> Read {
    read_with(BYTES, &ReadOptions::default(), file)
}

pub(super) fn of(format: RecordFormat) -> ReadOptions {
    ReadOptions { format: Some(format), ..ReadOptions::default() }
}

/// The options for a file whose name has the extension of this form.
pub(super) fn named(format: RecordFormat) -> ReadOptions {
    ReadOptions { by_extension: Some(format), ..ReadOptions::default() }
}

pub(super) fn columns(key: &str, value: &str) -> ReadOptions {
    let [key_column, value_column] = [key, value].map(|name| Some(name.to_owned()).filter(|name| !name.is_empty()));
    ReadOptions { key_column, value_column, ..ReadOptions::default() }
}

/// Checks the rows of a file with all line ends and encodings. A line break within a value is that of the file.
#[track_caller]
fn has_rows(options: &ReadOptions, file: &str, rows: &str) {
    for end in ["\n", "\r\n", "\r"] {
        let text = file.replace('\n', end);
        let marked = format!("\u{feff}{text}");
        let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.clone().into_bytes(), marked.into_bytes(), utf16] {
            let read = read_with(BYTES, options, bytes);
            assert_eq!((&*read.rows, &*read.error), (&*rows.replace('\n', end), ""), "{text:?}");
        }
    }
}

pub(super) fn written(format: RecordFormat, keys: KeyText, rows: &[v1::Row]) -> String {
    let mut writer = RowWriter::new(format, keys);
    let mut lines = Vec::from_iter(writer.first_line());
    lines.extend(rows.iter().filter_map(|row| writer.line(row).unwrap()));
    lines.into_iter().chain(writer.last_lines()).map(|line| line + "\n").collect()
}

/// Any bytes, and texts that mean something in one of the forms.
fn tricky() -> impl Strategy<Value = Vec<u8>> {
    let word = "(key|value|Key|Name|id|sep=;|b64:|=1|-1|007|true|'|\"|[,;|\t\r\n {}\\[\\]\\\\])";
    prop_oneof![any::<Vec<u8>>(), prop::collection::vec(word, 0..3).prop_map(|words| words.concat().into_bytes())]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    #[test]
    fn every_dump_is_read_as_it_was(
        rows in prop::collection::btree_map(tricky(), (tricky(), any::<u64>(), 0..9_999_999_999_999_u64, 0..3_u64), 0..5),
        is_integer: bool,
    ) {
        let keys = if is_integer { INTEGERS } else { BYTES };
        let rows = rows.into_iter().map(|(key, (value, number, expires, lease))| {
            let key = if is_integer { integer_key(number / 2) } else { key.into() };
            v1::Row { key, value: value.into(), version: 7, expires: expires * (number % 2), lease: lease / 2 }
        });
        let rows: std::collections::BTreeMap<_, _> = rows.map(|row| (row.key.clone(), row)).collect();
        let rows: Vec<v1::Row> = rows.into_values().collect();
        for format in RecordFormat::value_variants().iter().copied() {
            if format == RecordFormat::Consul && !is_integer && rows.iter().any(|row| str::from_utf8(&row.key).is_err()) {
                continue;
            }
            let file = written(format, keys, &rows);
            let expected: Vec<_> = rows.iter().map(|row| (&row.key, &row.value, RowEnd::of(row))).collect();
            for options in [of(format), ReadOptions::default()] {
                let read = read_with(keys, &options, &file);
                let found: Vec<_> = read.parsed.iter().map(|row| (&row.key, &row.value, row.end)).collect();
                prop_assert_eq!((&found, &*read.error), (&expected, ""), "{:?}: {:?}", options.format, file);
            }
        }
    }
}

#[test]
fn tables_of_two_columns_give_the_same_rows_however_they_were_saved() {
    for file in [
        "key,value\nA-1,grüße\nB-2,\"12,50\"\n",
        "KEY;VALUE\nA-1;grüße\nB-2;12,50",
        "value|key\ngrüße|A-1\n12,50|B-2\n",
        "sep=;\nsku;price\nA-1;grüße\nB-2;12,50\n",
        "\"Artikel\",\"Preis\"\n\"A-1\",\"grüße\"\n\"B-2\",\"12,50\"\n",
        "Stock, by article\n\nid;name\n\nA-1;grüße\n;\nB-2;12,50\n;\n\n",
        "Stock;;\n;;\nid;name;\nA-1;grüße;\nid;name;\nB-2;12,50;\n",
        "Exported,2026-01-01\n\nid,name\nA-1,grüße\nB-2,\"12,50\"\n",
        "id, name\nA-1, grüße\nB-2, \"12,50\"\n",
        "A-1;grüße\nB-2;12,50\n",
        "id;name\nA-1; grüße\nB-2; 12,50\n",
        "id, name\nA-1, grüße\nB-2,\"12,50\"\n",
        "id\tname\t\nA-1\tgrüße\t\n\t\nB-2\t12,50\t\n",
        "A-1\tgrüße\n\nB-2\t12,50\n",
        "Stock\nKey\tValue\nA-1\tgrüße\nB-2\t12,50\n",
        "\"id\"\t\"name\"\n\"A-1\"\t\"grüße\"\n\"B-2\"\t\"12,50\"\n",
    ] {
        has_rows(&ReadOptions::default(), file, "A-1=grüße|B-2=12,50");
        has_rows(&of(RecordFormat::Csv), file, "A-1=grüße|B-2=12,50");
    }
}

#[test]
fn quotes_count_only_at_the_beginning_of_a_field() {
    let file = "part;description\nP-1;pipe 3\" long\nP-2;\"two\n\"\"lines\"\"\"\nP-3;C:\\new 5\"\n";
    has_rows(&ReadOptions::default(), file, "P-1=pipe 3\" long|P-2=two\n\"lines\"|P-3=C:\\new 5\"");
    let quoted = ReadOptions { quoted: true, header: Some(0), ..ReadOptions::default() };
    has_rows(&quoted, "a\t3\" pipe\nb\t\"x\ty\"\nc\t5\"\n", "a=3\" pipe|b=x\ty|c=5\"");
}

#[test]
fn a_wide_table_becomes_objects_unless_a_column_is_chosen() {
    let whole = r#"{"id":"007","Name":"Anna","city":"Köln"}"#;
    for file in ["id,Name,city\n007,Anna,Köln\n", "Customers\nid\tName\tcity\n007\tAnna\tKöln\n"] {
        has_rows(&columns("", ""), file, &format!("007={whole}"));
        has_rows(&columns("name", ""), file, &format!("Anna={whole}"));
        has_rows(&columns("", "City"), file, "007=Köln");
        has_rows(&columns("city", "1"), file, "Köln=007");
        let error = read_with(BYTES, &columns("town", ""), file).error;
        assert_eq!(error, "0: there is no column `town`, only: `id`, `Name`, `city`");
    }
    has_rows(&columns("", "*"), "id,name\n1,Anna\n", r#"1={"id":"1","name":"Anna"}"#);
    has_rows(&columns("", ""), "id,x,x,\n1,a,b,c\n", r#"1={"id":"1","x":"a","x_3":"b","4":"c"}"#);
    has_rows(&columns("", ""), "1,a,b\n2,c,d\n", r#"1={"1":"1","2":"a","3":"b"}|2={"1":"2","2":"c","3":"d"}"#);
    assert_eq!(read_with(INTEGERS, &columns("", ""), "Nummer\tTier\n 7\tx\n".replace(' ', "")).rows, "7=x");
}

#[test]
fn tsv_has_any_text_in_its_values() {
    let raw = ReadOptions { raw: true, ..ReadOptions::default() };
    let semicolon = ReadOptions { separator: Some(b';'), header: Some(0), ..of(RecordFormat::Tsv) };
    let later = ReadOptions { from_line: 3, ..ReadOptions::default() };
    for (options, file, rows, note) in [
        (&columns("", ""), "host\tlocalhost\nport\t8080\n", "host=localhost|port=8080", ""),
        (&columns("", ""), "1\tx\ty\n", "1=x\ty", "1: key \"1\" has the rest of its line"),
        (&columns("", ""), "a\t\"v, w\"\n", "a=\"v, w\"", ""),
        (&columns("", ""), "{\"a\":1}\ta,b\n\t\n", "{\"a\":1}=a,b|=", "2: key \"\" is empty"),
        (&columns("", ""), "a\tone\rtwo", "a=one\rtwo", ""),
        (&raw, "a\t1\r\n\nb\tC:\\dir\n", "a=1\r|b=C:\\dir", ""),
        (&semicolon, "k;a;b\\n\n", "k=a;b\n", "the rest of its line"),
        (&later, "Title, one\nTitle, two\na\t1\n", "a=1", ""),
        (&later, "id\tname\tcity\n\n1\ta\tb\n", r#"1={"id":"1","name":"a","city":"b"}"#, "names the columns"),
    ] {
        let read = read_with(BYTES, options, file);
        assert!(
            read.rows == rows && read.notes.contains(note) && read.notes.is_empty() == note.is_empty(),
            "{file:?}: {read:?}"
        );
    }
}

#[test]
fn json_gives_the_same_rows_in_every_shape() {
    let rows = r#"a=1.50|7={"n":[12345678901234567890123,true],"t":"ä b"}"#;
    for file in [
        r#"{"key":"a","value":1.50}~{"key":7,"value":{"n":[12345678901234567890123,true],"t":"ä b"}}~"#,
        r#"[{"Value":"1.50","KEY":"a"},{"key":"7","value":{"n": [12345678901234567890123, true], "t": "\u00e4 b"}}]"#,
        r#"[~  ["a", 1.50],~  [7, {"n":[12345678901234567890123,true],~"t":"ä b"}]~]~"#,
        r#"{~"key":"a",~"value":1.50~}~{~"key":7,"value":{"n":[12345678901234567890123,true],"t":"ä b"}}"#,
        r#"~{~  "a": 1.50,~  "7": {"n":[12345678901234567890123,true],"t":"ä b"}~}~"#,
        r#"[{"size":1.50,"id":"a"},~{"id":7,"size":{"n":[12345678901234567890123,true],"t":"ä b"}}]"#,
    ] {
        for options in [ReadOptions::default(), of(RecordFormat::Json), of(RecordFormat::Jsonl)] {
            has_rows(&options, &file.replace('~', "\n"), rows);
        }
    }
    let people = "[{\"name\":\"Anna\",\"id\":1,\"age\":30},\n{\"id\":2,\"name\":\"Ben\"}]";
    has_rows(&columns("", ""), people, r#"1={"name":"Anna","id":1,"age":30}|2={"id":2,"name":"Ben"}"#);
    has_rows(&columns("name", "id"), people, "Anna=1|Ben=2");
    assert_eq!(read_with(BYTES, &ReadOptions { from_line: 2, ..columns("", "name") }, people).rows, "2=Ben");
}

#[test]
fn exports_of_etcd_and_consul_are_decoded() {
    let etcd = r#"{"header":{"cluster_id":1,"revision":9},"kvs":[{"key":"YQ==","mod_revision":2,"version":1,"value":"MQ=="},
        {"key":"Yg==","mod_revision":3},{"key":"Yw==","mod_revision":4,"lease":7587}],"more":true,"count":9}"#;
    let etcd = read(etcd);
    assert!(etcd.rows == "a=1|b=|c=" && etcd.notes.contains("more rows"), "{etcd:?}");
    assert!(matches!(etcd.parsed[2].end, RowEnd::WithLease(_)));
    let consul = r#"[{"key":"app/port","flags":0,"value":"ODA4MA=="},{"key":"app/","flags":4,"value":""}]"#;
    assert!(read(consul).error.contains("`flags` would be lost; add --format consul"));
    assert_eq!(read_with(BYTES, &of(RecordFormat::Consul), consul).rows, "app/port=8080|app/=");
    let large = read(format!(r#"[{{"key":"k","flags":0,"value":"{}"}}]"#, "YWFh".repeat(50_000)));
    assert!(large.rows == format!("k={}", "a".repeat(150_000)), "the first row is longer than the head");
}

#[test]
fn json_says_when_rows_end_and_keeps_large_keys() {
    for (line, expected) in [
        (r#"{"key":"k","value":"v","version":"1885652290731245568","lease":"5"}"#, RowEnd::WithLease(5)),
        (
            r#"{"found":true,"key":"k","value":"v","version":"1885652290731245568","expires_unix_ms":9,"read":{}}"#,
            RowEnd::At(9),
        ),
        (r#"{"Key":"k","Value":"v","EXPIRES ":"1970-01-01T00:00:07Z"}"#, RowEnd::At(7_000)),
        (r#"{"key":"k","value":"v","ttl":-1}"#, RowEnd::Never),
        (r#"["k","v"]"#, RowEnd::Never),
    ] {
        let read = read(line);
        assert!(read.rows == "k=v" && read.parsed[0].end == expected && read.notes.is_empty(), "{line}: {read:?}");
    }
    for (fields, key, is_doubtful) in [
        (r#""key":9007199254740992,"key_exact":"9007199254740993""#, "9007199254740993", false),
        (r#""key":9.007199254740992e15,"key_exact":"9007199254740993""#, "9007199254740993", false),
        (r#""key":5,"key_exact":"9007199254740993""#, "5", false),
        (r#""key":9007199254740993"#, "9007199254740993", false),
        (r#""key":9007199254740992"#, "9007199254740992", true),
    ] {
        let read = read_with(INTEGERS, &ReadOptions::default(), format!(r#"{{{fields},"value":"v"}}"#));
        assert_eq!((read.rows, read.notes.contains("rounded")), (format!("{key}=v"), is_doubtful), "{fields}");
    }
}

#[test]
fn rows_that_may_be_mistakes_have_a_note_with_line_and_key() {
    let barcodes = "ean\tname\n4,00638E+12\tpencil\n4,00638E+12\tpen\n4,00638E+12\teraser\n4001234\truler\n";
    for (file, note) in [
        (barcodes, "2: key \"4,00638E+12\" looks like a long number"),
        ("id,name,city\n1,a\n2,b,c\n3,d,e\n", "2: key \"1\" has fewer cells"),
        ("id,sum\n10.0,1\nTOTAL,1\n", "2: key \"10.0\" is loaded with its `.0`"),
        ("id,sum\n10.0,1\nTOTAL,1\n", "3: key \"TOTAL\" is loaded as a row"),
        ("id,name\n1 ,a\n", "2: key \"1 \" begins or ends with a space"),
    ] {
        assert_eq!(read(file).notes.matches(note).count(), 1, "{note}: {:?}", read(file));
    }
}

#[test]
fn what_is_no_row_ends_the_load_with_its_line_and_the_cause() {
    let first = r#"{"key":"a","value":"1"}"#;
    for (file, cause) in [
        ("a\t1\nno tab\n".to_owned(), "2: no tab between key and value in `no tab`"),
        ("a\t1\nk\tC:\\dir\n".to_owned(), "2: the value of key `k`: `\\dir` is not one of the escapes"),
        (format!("a\t1\nlarge\t{}\n", "v".repeat(17 << 20)), "2: longer than 16777216 bytes, in `large\\tvvv"),
        ("key,value\na,1\nb,2,50\n".to_owned(), "3: 3 cells instead of 2"),
        ("key,value\na,1\n(1 row)\n".to_owned(), "3: no `,` between key and value"),
        ("key,value\na,1\nb,\"2\nc,3\n".to_owned(), "3: a quote is opened here and never closed"),
        ("key,value\na,1\n\"b\"x,2\n".to_owned(), "3: something follows the closing quote"),
        (format!("{first}\n{{\"key\":\"k\"}}"), "2: key \"k\": there is no field `value`"),
        (format!("{first}\n{{\"key\":\"k\",\"value\":null}}"), "2: key \"k\": its value is null"),
        (format!("{first}\n{{\"key\":\"k\",\"value\":\"v\",\"ttl\":30}}"), "the field `ttl` is not read"),
        (format!("{first}\n{{\"key\":\"k\",\"Key\":\"l\",\"value\":\"v\"}}"), "2: the field `key` is there twice"),
        (format!("{first}\n// rows"), "remove the line"),
        (format!("[{first},\n{{\"key\":\"k"), "2: the file ends within"),
        (format!("[{first}\n"), "the file ends without its `]`"),
    ] {
        let read = read(file);
        assert!(read.rows == "a=1" && read.error.contains(cause), "{cause}: {}; {}", read.rows, read.error);
    }
    assert!(read("key,value,ttl\na,1,30\n").error.contains("`ttl` is not read"));
}

#[test]
fn a_spreadsheet_finds_no_formula_in_a_dump() {
    let row =
        |key: &'static str, value: &'static str| v1::Row { key: key.into(), value: value.into(), ..Default::default() };
    let file = written(RecordFormat::Csv, BYTES, &[row("=1+1", "@x"), row("-5", "-a,\"b\"")]);
    assert_eq!(file, "key,value,expires,lease\n'=1+1,'@x,,\n'-5,\"'-a,\"\"b\"\"\",,\n");
}

#[test]
fn a_dump_of_the_store_of_etcd_has_what_its_clients_see() {
    // Changed at revision 9, created 7 revisions before, in its third version.
    let row = v1::Row { key: "k".into(), value: b"\xfe\x09\x07\x03small"[..].into(), ..Default::default() };
    let dump = |format, row: &v1::Row| {
        let mut writer = RowWriter::of_store(format, BYTES);
        let lines = writer.first_line().into_iter().chain(writer.line(row).unwrap());
        lines.chain(writer.last_lines()).map(|line| line + "\n").collect::<String>()
    };
    for format in RecordFormat::value_variants() {
        assert_eq!(read(dump(*format, &row)).rows, "k=small", "{format:?}");
    }
    let leased = dump(RecordFormat::Etcd, &v1::Row { lease: 5, ..row });
    let expected = serde_json::json!({
        "key": "aw==", "create_revision": 2, "mod_revision": 9, "version": 3, "value": "c21hbGw=", "lease": 5,
    });
    assert_eq!(serde_json::from_str::<serde_json::Value>(&leased).unwrap()["kvs"][0], expected);
}

fn in_encoding(label: &str) -> ReadOptions {
    ReadOptions { encoding: Some(crate::files::encoding::parse_label(label).unwrap()), ..ReadOptions::default() }
}

#[test]
fn a_file_in_another_encoding_loads_only_if_that_is_named() {
    let unmarked: Vec<u8> = "a\t1\nb\t2\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (file, label, rows) in [
        (&b"id;name\nA-1;gr\xFC\xDFe \x80\n"[..], "windows-1252", "A-1=grüße €"),
        (b"\xCF\xF0\xE8\t1\n", "CP1251", "При=1"),
        (b"{\"key\":\"\x83\x5C\",\"value\":\"1\"}\n", "shift_jis", "ソ=1"),
        (&unmarked, "utf-16le", "a=1|b=2"),
    ] {
        let refused = read(file);
        assert!(refused.rows.is_empty() && refused.error.contains("--encoding"), "{refused:?}");
        let named = read_with(BYTES, &in_encoding(label), file);
        assert_eq!((&*named.rows, &*named.error), (rows, ""));
    }
}

#[test]
fn a_damaged_character_changes_no_key() {
    // The beginning of a file is checked as a whole, and each later row by itself.
    for rows_before in [0, 20_000] {
        for (first, row, last) in [
            ("key,value\n", "#,1\n", ""),
            ("", "#\t1\n", ""),
            ("", "{\"key\":\"#\",\"value\":\"1\"}\n", ""),
            ("[", "[\"#\",\"1\"],", "[\"z\",\"1\"]]"),
            ("{", "\"#\":\"1\",", "\"z\":\"1\"}"),
        ] {
            let before: String = (0..rows_before).map(|number| row.replace('#', &format!("k{number:05}"))).collect();
            let text = format!("{first}{before}{}{last}", row.replace('#', "x#"));
            let utf8 = || text.bytes().map(|byte| if byte == b'#' { 0xC3 } else { byte });
            let half_a_pair = |unit| if unit == u16::from(b'#') { 0xDC00 } else { unit };
            let utf16 = [0xFEFF].into_iter().chain(text.encode_utf16().map(half_a_pair)).flat_map(u16::to_le_bytes);

            for (options, file, cause) in [
                (ReadOptions::default(), utf8().collect::<Vec<u8>>(), "is not valid UTF-8"),
                (in_encoding("utf-8"), utf8().collect(), "is not valid UTF-8"),
                (in_encoding("euc-kr"), utf8().collect(), "is not valid EUC-KR"),
                (ReadOptions::default(), "\u{feff}".bytes().chain(utf8()).collect(), "a damaged character of UTF-8"),
                (ReadOptions::default(), utf16.collect(), "a damaged character of UTF-16LE"),
            ] {
                let read = read_with(BYTES, &options, file);
                let is_bad_name = first == "{" && read.error.contains("JSON is UTF-8");
                assert!(read.error.contains(cause) || is_bad_name, "{row:?} behind {rows_before} rows: {}", read.error);
                assert!(read.parsed.iter().all(|row| row.key.starts_with(b"k")), "{row:?}: {cause}");
            }
        }
    }
    assert_eq!(read("\u{fffd}\t1\n").rows, "\u{fffd}=1", "in UTF-8, it is a character like any other");
}
