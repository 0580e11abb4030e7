//! Files whose form is easy to mistake. Each is loaded as it is, or a note says what was changed or left out.

use super::{
    tests::{BYTES, INTEGERS, columns, of, read, read_with, written},
    *,
};
use meridian_proto::v1;

/// Checks the rows of a file, and that its notes have a text. An empty text stands for no note at all.
#[track_caller]
fn loads(file: impl AsRef<[u8]>, rows: &str, note: &str) {
    let read = read(file);
    assert_eq!((&*read.rows, &*read.error), (rows, ""));
    assert!(read.notes.contains(note) && read.notes.is_empty() == note.is_empty(), "{}", read.notes);
}

#[test]
fn half_a_character_changes_no_other_text() {
    let object = r#"{"id":1,"text":"cut \ud83d","path":"a \\","city":"New \"York\" City"}"#;
    loads(
        object.replace("\":", "\": ") + "\n{\"id\":2}",
        &format!("1={object}|2={{\"id\":2}}"),
        "the key is field `id`",
    );
    assert!(read(r#"{"key":"k","value":"cut \ud83d"}"#).error.contains("half a character"));
    assert!(read(r#"[{"key":"\ud83d","flags":0,"value":""}]"#).error.contains("`key` is no text"));
    assert!(read(r#"{"key":"k","value":"v","expires":"\ud83d"}"#).error.contains("`expires`"));
}

#[test]
fn each_field_or_column_that_is_not_loaded_is_named() {
    for (file, name) in [
        ("key,value,version\nk,v,1.2.3\n", "column `version`"),
        ("key,value,lease\nk,v,36\n", "column `lease`"),
        ("key,value,Value\nk,v,w\n", "column `Value`"),
        (r#"{"key":"k","value":"v","version":"1.2.3"}"#, "field `version`"),
        (r#"{"key":"k","value":"v","version":3}"#, "field `version`"),
        (r#"{"key":"k","value":"v","read":true}"#, "field `read`"),
        (r#"{"key":"k","value":"v","found":"at home"}"#, "field `found`"),
        (r#"{"key":"k","value":"v","one":1,"two":2}"#, "field `two`"),
        (r#"[{"key":"k","flags":0,"value":"dg==","owner":"Anna"}]"#, "field `owner`"),
        (r#"{"header":{"revision":1},"kvs":[{"key":"aw==","value":"dg=="}],"title":"x"}"#, "field `title`"),
    ] {
        loads(file, "k=v", name);
    }
    loads(r#"{"key":"k","value":"v","version":"1885652290731245568"}"#, "k=v", "");
    let leased = read("key,value,lease\nk,v,17976094702120595000\n");
    assert_eq!(leased.parsed[0].end, RowEnd::WithLease(17_976_094_702_120_595_000));
}

#[test]
fn further_items_of_a_pair_are_named_and_end_no_row() {
    loads(r#"[["a","1"],["b","2","third"]]"#, "a=1|b=2", "field `3` of key \"b\"");
    let six = read(r#"[["a","1"],["b","2",3,4,5,6]]"#);
    assert!(six.parsed[1].end == RowEnd::Never && six.notes.contains("field `6`"), "{six:?}");
    let exact = read_with(INTEGERS, &columns("", ""), "[1,\"a\"]\n[9007199254740992,\"b\",\"9007199254740993\"]\n");
    assert_eq!((&*exact.rows, &*exact.notes), ("1=a|9007199254740993=b", ""));
}

#[test]
fn base64_is_decoded_only_in_exports_and_a_note_says_so() {
    loads(r#"[{"key":"dark","flags":["beta"],"value":"true"}]"#, "dark=true", "field `flags`");
    loads(r#"[{"key":"dark","flags":1,"value":7}]"#, "dark=7", "field `flags`");
    loads(r#"{"key":"dark","mod_revision":"new","value":"true"}"#, "dark=true", "field `mod_revision`");
    let consul = r#"[{"key":"k","flags":0,"value":"dg=="}]"#;
    loads(consul, "k=v", "decoded from base64");
    assert_eq!(read_with(BYTES, &of(RecordFormat::Consul), consul).notes, "");
    let later = read(r#"[{"key":"k","flags":0,"value":"dg=="},{"key":"n","flags":0,"value":7}]"#);
    assert!(later.rows == "k=v" && later.error.contains("`value` is no text"), "{later:?}");
    loads(r#"{"k":"b64:dg=="}"#, "k=v", "decoded from base64");
    let of_gateway = read(r#"{"key":"aw==","mod_revision":"2","value":"dg==","lease":"0"}"#);
    assert!(of_gateway.rows == "k=v" && of_gateway.parsed[0].end == RowEnd::Never, "{of_gateway:?}");
}

#[test]
fn the_length_of_the_first_rows_does_not_change_the_form() {
    let long = "x".repeat(200_000);
    let first = format!(r#"{{"id":1,"name":"a","text":"{long}"}}"#);
    let pretty = format!("{{{}\"id\":1,\"name\":\"a\",\"text\":\"{long}\"}}", " \n".repeat(30));
    for (file, options) in [
        (&first, of(RecordFormat::Json)),
        (&first, of(RecordFormat::Jsonl)),
        (&first, columns("", "")),
        (&pretty, columns("", "")),
    ] {
        let read = read_with(BYTES, &options, format!("{file}\n{{\"id\":2}}\n"));
        assert!(read.rows == format!("1={first}|2={{\"id\":2}}"), "{:?}: {}", options.format, read.error);
    }
    let line = |cell: fn(usize) -> String| (0..12_000).map(cell).collect::<Vec<_>>().join(",");
    for end in ["\n", "\r"] {
        let file = [line(|n| format!("column{n}")).replacen("column0", "id", 1), line(|n| n.to_string())].join(end);
        let read = read(file);
        assert!(read.parsed.len() == 1 && read.rows.ends_with(r#""column11999":"11999"}"#), "{}", read.error);
    }
    let cell = "one line\n".repeat(10_000);
    assert!(read(format!("a;\"{cell}\"\nb;x\n")).rows == format!("a={cell}|b=x"));
}

#[test]
fn a_large_map_may_have_the_key_key() {
    let fields: Vec<String> = (0..200).map(|n| format!("\"word{n}\":{n}")).collect();
    assert_eq!(read(format!("{{{},\"key\":1}}", fields.join(","))).parsed.len(), 201);
}

#[test]
fn line_ends_within_quotes_are_kept() {
    loads("key,value\r\nk,\"a\r\nb\"\r\n", "k=a\r\nb", "");
    loads("key,value\nk,\"a\r\nb\rc\"\n", "k=a\r\nb\rc", "");
    loads("key,value\rk,\"a\nb\rc\"\rl,2\r", "k=a\nb\rc|l=2", "");
    loads("key,value,expires,lease\r\nk,\"a\r\nb\",,\r\n", "k=a\nb", "");
}

#[test]
fn a_last_lf_does_not_hide_lines_that_end_in_cr() {
    for last in ["\n", "\r\n", "\r\n\n"] {
        loads(format!("key,value\rk,1\rl,2{last}"), "k=1|l=2", "");
        loads(format!("k\t1\rl\t2{last}"), "k=1|l=2", "");
    }
    assert!(read("key,value\rk,1\rl,2\nm,3\n").error.contains("some lines end in CR"));
}

#[test]
fn each_guess_about_a_table_has_a_note() {
    loads("db,host=a;port=1\nmail,host=c;port=3\n", "db,host=a=port=1|mail,host=c=port=3", "add --separator ','");
    loads("key,value\nsize,3\nkey,value\n", "size=3", "3: this row equals the header");
    loads("key, value\nsize, 3\n", "size=3", "2: the spaces behind the separators");
    loads("Tier\tZahl\nHund\t3\nKatze\t4\n", "Tier=Zahl|Hund=3|Katze=4", "add --header");
    loads("id\tname\r\n1\t\"Smith, J\"\r\n", "1=\"Smith, J\"", "add --quoted");
    let paths = "id\tname\r\n1\t\"Smith, J\"\r\n2\tC:\\new\\table\r\n";
    assert!(read(paths).notes.contains("3: backslashes in key \"2\""));
    assert_eq!(read_with(BYTES, &of(RecordFormat::Csv), paths).rows, "1=Smith, J|2=C:\\new\\table");
    loads("9\ta\\nb\n10\t\"c\"\n", "9=a\nb|10=\"c\"", "");
}

#[test]
fn the_first_row_of_an_old_dump_is_no_header() {
    loads("Key\tValue\nzz\t1\n", "Key=Value|zz=1", "add --header");
    loads("Name\tTitle\n", "Name=Title", "add --header");
    for edited in ["Key\tValue\r\nzz\t1\r\n", "\u{feff}Key\tValue\nzz\t1\n", "Key\tValue\nzz\t1"] {
        loads(edited, "zz=1", "add --no-header");
    }
    let row = v1::Row { key: "\u{feff}k".into(), value: "v".into(), ..Default::default() };
    loads(written(RecordFormat::Tsv, BYTES, &[row]), "\u{feff}k=v", "");
}

#[test]
fn one_column_is_loaded_on_request() {
    let file = "id\n7\n8\n";
    assert!(read_with(BYTES, &of(RecordFormat::Csv), file).error.contains("one column: --key-column 1"));
    for (format, key) in [(None, "1"), (Some(RecordFormat::Csv), "1"), (Some(RecordFormat::Csv), "id")] {
        let read = read_with(BYTES, &ReadOptions { format, header: Some(1), ..columns(key, "") }, file);
        assert_eq!((&*read.rows, &*read.error), ("7=|8=", ""));
    }
    let guessed = read_with(BYTES, &ReadOptions { format: Some(RecordFormat::Csv), ..columns("1", "") }, file);
    assert!(guessed.rows == "7=|8=" && guessed.notes.contains("add --no-header"), "{guessed:?}");
}

#[test]
fn the_keys_of_mongodb_are_unwrapped() {
    let file =
        "{\"_id\":{\"$oid\":\"60f6d8\"},\"name\":\"Admin\"}\n{\"_id\":{\"$numberLong\":\"7\"},\"name\":\"User\"}\n";
    loads(file, "60f6d8=Admin|7=User", "the key is field `_id`");
    assert!(read(r#"[{"_id":{"a":1},"name":"x"}]"#).error.contains("choose another field with --key-column"));
}

#[test]
fn a_row_is_refused_before_all_its_cells_are_held() {
    let commas = ",".repeat(20_000);
    for file in [format!("{commas}\n"), format!("key,value\n{commas}x\n")] {
        assert!(read_with(BYTES, &of(RecordFormat::Csv), file).error.ends_with("more than 16384 cells"));
    }
    assert!(read(format!("[{}1]\n", "1,".repeat(70_000))).error.ends_with("more than 65536 items"));
    assert!(read(format!("[{{{}\"a\":1}}]\n", "\"a\":1,".repeat(70_000))).error.ends_with("more than 65536 fields"));
}

#[test]
fn comments_above_a_table_are_not_loaded() {
    let comments = "# Codes, \"names; and more\n#\n".repeat(70);
    let countries = format!("{comments}#country-\n#code\tcountry, or area\nAD\tAndorra\nAE\tEmirates\n");
    loads(&countries, "AD=Andorra|AE=Emirates", "taken for comments");
    for format in [RecordFormat::Csv, RecordFormat::Tsv] {
        assert_eq!(read_with(BYTES, &of(format), &countries).rows, "AD=Andorra|AE=Emirates");
    }
    loads(format!("{comments}\n# By Anna, in May\nid,name\n1,a\n2,b\n"), "1=a|2=b", "taken for comments");
}

#[test]
fn keys_that_look_like_comments_are_loaded() {
    loads("# a\tx\n#b\ty\nc\tz\n", "# a=x|#b=y|c=z", "");
    loads("# Colours\n#\n#fff\twhite\n#aaa\tgrey\nred\tred\n", "#fff=white|#aaa=grey|red=red", "taken for comments");
    loads("#1,a\n#2,b\n3,c\n", "#1=a|#2=b|3=c", "is loaded as a row");
    let list = ReadOptions { key_column: Some("1".to_owned()), header: Some(0), ..of(RecordFormat::Csv) };
    assert_eq!(read_with(BYTES, &list, "#one\n#two\nthree\n").rows, "#one=|#two=|three=");
}

#[test]
fn small_letters_above_capitals_are_a_header_only_after_a_usual_name() {
    for end in ["\n", "\r\n", "\r"] {
        let file = ["name,town", "Anna,Oslo", "Ben,Rome\n"].join(end);
        loads(file, "Anna=Oslo|Ben=Rome", "add --no-header");
    }

    loads("cleo,bern\nAnna,Oslo\nBen,Rome\n", "cleo=bern|Anna=Oslo|Ben=Rome", "add --header");
    loads("name,anna\nTown,Oslo\n", "name=anna|Town=Oslo", "add --header");
    loads("name,anna\nTown,Oslo\npet,cat\n", "name=anna|Town=Oslo|pet=cat", "add --header");
    loads("name,Anna\nTown,Oslo\nPet,Cat\n", "name=Anna|Town=Oslo|Pet=Cat", "add --header");
    loads("name\ttown\nAnna\tOslo\nBen\tRome\n", "name=town|Anna=Oslo|Ben=Rome", "add --header");
}
