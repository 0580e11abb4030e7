//! Files whose form is easy to mistake. Each is loaded as it is meant, or is refused with the option that decides.

use super::{
    tests::{BYTES, INTEGERS, columns, named, of, read, read_with, written},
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

/// Checks that a file is refused with this text, and that it has these rows with these options.
#[track_caller]
fn needs(file: &str, cause: &str, options: &ReadOptions, rows: &str) {
    let refused = read(file);
    assert!(refused.error.contains(cause), "{file:?}: {refused:?}");
    let read = read_with(BYTES, options, file);
    assert_eq!((&*read.rows, &*read.error), (rows, ""));
}

fn raw() -> ReadOptions {
    ReadOptions { raw: true, ..ReadOptions::default() }
}

fn header(line: u64) -> ReadOptions {
    ReadOptions { header: Some(line), ..ReadOptions::default() }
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
fn no_field_or_column_is_left_out_unasked() {
    for (file, name) in [
        ("key,value,version\nk,v,1.2.3\n", "column `version`"),
        ("key,value,lease\nk,v,36\n", "column `lease`"),
        ("key,value,Value\nk,v,w\n", "column `Value`"),
        (r#"{"key":"k","value":"v","version":"1.2.3"}"#, "field `version`"),
        (r#"{"key":"k","value":"v","version":3}"#, "field `version`"),
        (r#"{"key":"k","value":"v","read":true}"#, "field `read`"),
        (r#"{"key":"k","value":"v","found":"at home"}"#, "field `found`"),
        (r#"{"key":"k","value":"v","owner":"anna"}"#, "field `owner`"),
        (r#"[{"key":"k","flags":["beta"],"value":"v"}]"#, "field `flags`"),
        (r#"{"key":"k","mod_revision":"new","value":"v"}"#, "field `mod_revision`"),
    ] {
        needs(file, &format!("{name} would be lost"), &columns("", "value"), "k=v");
    }
    let consul = r#"[{"key":"k","flags":0,"value":"dg==","owner":"Anna"}]"#;
    needs(consul, "`owner` would be lost", &of(RecordFormat::Consul), "k=v");
    needs(r#"[["a","1"],["b","2","third"]]"#, "more than two items", &columns("", "2"), "a=1|b=2");

    loads(r#"{"key":"k","value":"v","version":"1885652290731245568","owner":null}"#, "k=v", "");
    let leased = read("key,value,lease\nk,v,17976094702120595000\n");
    assert_eq!(leased.parsed[0].end, RowEnd::WithLease(17_976_094_702_120_595_000));
    let exact = read_with(INTEGERS, &columns("", ""), "[1,\"a\"]\n[9007199254740992,\"b\",\"9007199254740993\"]\n");
    assert_eq!((&*exact.rows, &*exact.notes), ("1=a|9007199254740993=b", ""));
}

#[test]
fn base64_is_decoded_only_in_exports_and_dumps() {
    let consul = r#"[{"key":"k","flags":0,"value":"dg=="}]"#;
    loads(consul, "k=v", "decoded from base64");
    assert_eq!(read_with(BYTES, &of(RecordFormat::Consul), consul).notes, "");
    let later = read(r#"[{"key":"k","flags":0,"value":"dg=="},{"key":"n","flags":0,"value":7}]"#);
    assert!(later.rows == "k=v" && later.error.contains("`value` is no text"), "{later:?}");
    let of_gateway = read(r#"{"key":"aw==","mod_revision":"2","value":"dg==","lease":"0"}"#);
    assert!(of_gateway.rows == "k=v" && of_gateway.parsed[0].end == RowEnd::Never, "{of_gateway:?}");

    needs(r#"{"k":"b64:dg=="}"#, "may be base64", &of(RecordFormat::Json), "k=v");
    needs(r#"{"k":"b64:dg=="}"#, "--raw", &raw(), "k=b64:dg==");
    assert!(read_with(BYTES, &named(RecordFormat::Json), r#"{"k":"b64:dg=="}"#).error.contains("may be base64"));
}

#[test]
fn the_only_list_of_an_object_may_have_the_rows() {
    needs(r#"{"total":1,"data":[{"id":1}]}"#, "the list in field `data`", &raw(), r#"total=1|data=[{"id":1}]"#);
    loads(r#"{"anna":[{"id":1}],"ben":[{"id":2}]}"#, r#"anna=[{"id":1}]|ben=[{"id":2}]"#, "");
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
    assert!(read(format!("1;\"{cell}\"\n2;x\n")).rows == format!("1={cell}|2=x"));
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
fn a_table_with_two_separators_needs_the_option() {
    let comma = ReadOptions { separator: Some(b','), header: Some(0), ..named(RecordFormat::Csv) };
    needs("db,host=a;port=1\nmail,host=c;port=3\n", "--separator ','", &comma, "db=host=a;port=1|mail=host=c;port=3");
    loads("1;12,50\n2;3,10\n", "1=12,50|2=3,10", "");
    loads("key,value\nsize,3\n\u{feff}key,value\n", "size=3", "3: this line repeats the header");
    loads("key, value\nsize, 3\n", "size=3", "the spaces behind the separators");
}

#[test]
fn backslashes_are_escapes_only_in_dumps_and_on_request() {
    let paths = "path\tvalue\nhome\tC:\\new\\table\n";
    needs(paths, "2: `C:\\new\\table` has a backslash", &raw(), "home=C:\\new\\table");
    needs(paths, "--format tsv", &of(RecordFormat::Tsv), "home=C:\new\table");
    needs("1\tC:\\new\r\n2\tx\r\n", "has a backslash", &raw(), "1=C:\\new|2=x");
    loads("2\tC:\\dir\n1\tC:\\new\n", "2=C:\\dir|1=C:\\new", "");
    loads("9\ta\\nb\n10\t\"c\"\n", "9=a\nb|10=\"c\"", "");
}

#[test]
fn quotes_in_tsv_enclose_cells_only_as_spreadsheets_write_them() {
    let titles = |file: &str| {
        let read = read_with(BYTES, &columns("", "title"), format!("id\ttitle\tyear\n{file}"));
        read.rows + &read.error
    };
    assert_eq!(
        titles("1\t\"Til Dawn\t1999\n2\tNoon\t2001\n3\tSingle 12\"\t2000\n"),
        "1=\"Til Dawn|2=Noon|3=Single 12\""
    );
    assert_eq!(titles("1\t\"Heroes\" of old\t1977\n2\t\"Low\"\t1977\n"), "1=\"Heroes\" of old|2=\"Low\"");
    assert_eq!(
        titles("1\t\"Smith, J\"\t1\n2\t\"two\nlines\"\t2\n3\t\"12\"\"\"\t3\n"),
        "1=Smith, J|2=two\nlines|3=12\""
    );
    assert!(titles("1\t12\"\t1\n2\t\"Smith, J\"\t2\n").contains("has a cell in quotes; add --quoted"));

    let torn = "id\ttitle\n1\t\"Til Dawn\n2\tNoon\n3\tSingle 12\"\n";
    needs(torn, "2: a quote is opened here, and encloses lines", &raw(), "1=\"Til Dawn|2=Noon|3=Single 12\"");
    let quoted = ReadOptions { quoted: true, ..ReadOptions::default() };
    needs("\"1\"\t\"v\"\n", "is in quotes", &quoted, "1=v");
}

#[test]
fn the_first_line_is_a_header_or_a_row_only_on_evidence() {
    for (file, keys) in [
        ("ipv4,country,city\na,NO,Oslo\nb,IT,Rome\n", "a b"),
        ("name,town\nAnna,Oslo\n", "Anna"),
        ("Tier,Beine\nHund,4\nHuhn,2\nWurm,0\n", "Hund Huhn Wurm"),
        ("Land,1990,1991\nChile,3.5,4\nPeru,1,2\n", "Chile Peru"),
        (",x,y\n0,1.5,2\n1,3,4\n", "0 1"),
        ("iso3c,Jahr\nCHL,1\nPER,2\nBOL,3\n", "CHL PER BOL"),
        ("anna,7\nben,8\n", "anna ben"),
        ("libssl,secure\nlibssh,shell\n", "libssl libssh"),
        ("user1,anna\nuser2,ben\n", "user1 user2"),
        ("anna,guest\nben,admin\ncleo,guest\n", "anna ben cleo"),
        ("AD,Andorra\nAE,Emirates\nAF,Afghanistan\nAG,Antigua\n", "AD AE AF AG"),
    ] {
        let read = read(file);
        let found = Vec::from_iter(read.parsed.iter().map(|row| String::from_utf8_lossy(&row.key)));
        assert_eq!((&*found.join(" "), &*read.error), (keys, ""), "{file:?}");
    }

    for (file, rows) in [
        ("anna,admin\nben,guest\n", "ben=guest"),
        ("Tier\tFutter\nHund\tWurst\n", "Hund=Wurst"),
        ("host,localhost\nport,8080\ntimeout,30\n", "port=8080|timeout=30"),
        ("name,anna\npet,cat\n", "pet=cat"),
    ] {
        needs(file, "may name the columns, or be a row; add --header or --no-header", &header(1), rows);
        assert!(read_with(BYTES, &header(0), file).rows.ends_with(&format!("|{rows}")));
    }
    assert!(read("sensor,4,4,7\nmonday,0.5,1.5,2.5\n").error.contains("--header"));
    assert!(read("Report,\n1,a\n2,b\n3,c\n").error.ends_with("if it is a title, also --from-line 2"));
    assert!(read("month,1,2,3\nrain,7,5,9\n").error.contains("--header"));
    needs("Zoo\nTier,Futter\nHund,Wurst\n", "line 2, `Tier,Futter`", &header(2), "Hund=Wurst");
}

#[test]
fn the_first_row_of_a_dump_is_never_taken_for_a_header() {
    needs("Key\tValue\nzz\t1\n", "--no-header", &header(0), "Key=Value|zz=1");
    needs("Animal\tLegs\nCat\t4\nHen\t2\n", "--header", &header(1), "Cat=4|Hen=2");
    for edited in ["Key\tValue\r\nzz\t1\r\n", "\u{feff}Key\tValue\nzz\t1\n", "Key\tValue\nzz\t1"] {
        assert_eq!(read(edited).rows, "zz=1");
    }

    let row = |(key, value): &(&'static str, &'static str)| v1::Row {
        key: (*key).into(),
        value: (*value).into(),
        ..Default::default()
    };
    let dump = |rows: &[(&'static str, &'static str)]| {
        written(RecordFormat::Tsv, BYTES, &Vec::from_iter(rows.iter().map(row)))
    };
    loads(dump(&[("\u{feff}k", "v")]), "\u{feff}k=v", "");
    loads(dump(&[("key", "value"), ("user/1", "1"), ("user/2", "2")]), "key=value|user/1=1|user/2=2", "");
    loads(dump(&[("Animal", "Legs"), ("Cat", "4"), ("Hen", "2")]), "Animal=Legs|Cat=4|Hen=2", "");
    assert_eq!(dump(&[("greeting", "hello"), ("n1", "1"), ("n2", "2")]), "greeting\thello\nn1\t1\nn2\t2\n");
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
    assert!(guessed.rows == "7=|8=" && guessed.notes.contains("names the columns"), "{guessed:?}");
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
    assert!(read(format!("[{}1]\n", "1,".repeat(70_000))).error.contains("more than 65536 items"));
    assert!(read(format!("[{{{}\"a\":1}}]\n", "\"a\":1,".repeat(70_000))).error.contains("more than 65536 fields"));
}

#[test]
fn comments_above_a_table_are_not_loaded() {
    let comments = "# Codes, \"names; and more\n#\n".repeat(70);
    let countries = format!("{comments}#country-\n#code\tcountry, or area\nAD\tAndorra\nAE\tEmirates\n");
    loads(&countries, "AD=Andorra|AE=Emirates", "are comments");
    for format in [RecordFormat::Csv, RecordFormat::Tsv] {
        assert_eq!(read_with(BYTES, &of(format), &countries).rows, "AD=Andorra|AE=Emirates");
    }
    loads(format!("{comments}\n# By Anna, in May\nid,name\n1,a\n2,b\n"), "1=a|2=b", "are comments");

    let of_sheet =
        "# A remark, saved from a sheet\t\t\n".repeat(30) + "#code\tname\tform\na\tOslo\t^\\d{4}$\n# The end\n";
    loads(of_sheet, r##"a={"#code":"a","name":"Oslo","form":"^\\d{4}$"}"##, "are comments");
}

#[test]
fn keys_that_look_like_comments_are_loaded() {
    loads("# a\tx\n#b\ty\nc\tz\n", "# a=x|#b=y|c=z", "");
    loads("# Colours\n#\n#fff\t1\n#aaa\t2\nred\t3\n", "#fff=1|#aaa=2|red=3", "are comments");
    loads("#1,a\n#2,b\n3,c\n", "#1=a|#2=b|3=c", "");
    let list = ReadOptions { key_column: Some("1".to_owned()), header: Some(0), ..of(RecordFormat::Csv) };
    assert_eq!(read_with(BYTES, &list, "#one\n#two\nthree\n").rows, "#one=|#two=|three=");
}
