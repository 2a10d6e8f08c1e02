//! The pages that come from `--help`: the commands and the config keys.

use std::process::Command;

use haystack_e2e::{binary, text};

use super::check_page;

/// The help of a command such as `haystackctl user add`, without its first line, which has the version.
fn help(command: &str) -> String {
    let mut words = command.split(' ');
    // The help shows the values of some variables.
    let output =
        Command::new(binary(words.next().unwrap())).args(words).arg("--help").env_clear().output().unwrap();
    assert!(output.status.success(), "{command}: {}", text(&output.stderr));
    text(&output.stdout).lines().skip(1).map(|line| format!("{}\n", line.trim_end())).collect()
}

/// The entries of a section of a help text, each with all its lines.
fn entries<'a>(help: &'a str, title: &str) -> Vec<&'a str> {
    let Some((_, mut rest)) = help.split_once(&format!("\n{title}:\n")) else { return Vec::new() };
    // An option without a short form is indented further than other entries.
    let continues = |line: &&str| {
        let indent = line.len() - line.trim_start().len();
        *line == "\n" || indent > 8 || indent == 8 && !line.trim_start().starts_with("--")
    };
    let mut entries = Vec::new();
    while rest.starts_with(' ') {
        let mut lines = rest.split_inclusive('\n');
        let (entry, after) =
            rest.split_at(lines.next().into_iter().chain(lines.take_while(continues)).map(str::len).sum());
        entries.push(entry);
        rest = after;
    }
    entries
}

/// A text without its layout.
fn unwrapped(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}

/// A command and all commands below it, in the order of the help.
pub(super) fn commands(command: &str) -> Vec<String> {
    let help = help(command);
    // The headings of groups are indented less.
    let names = entries(&help, "SUBCOMMANDS")
        .into_iter()
        .filter_map(|entry| entry.strip_prefix("    ")?.split(' ').next());
    let below = names.filter(|name| *name != "help").flat_map(|name| commands(&format!("{command} {name}")));
    [command.to_owned()].into_iter().chain(below).collect()
}

#[test]
fn the_page_of_commands_is_current() {
    let mut page = "# Command line\n\n\
        The options of a program apply to all its commands, and are listed only once. See also the\n\
        [conventions](settings.md#command-line), the [exit statuses](errors.md) and the [JSON output](json.md).\n"
        .to_owned();
    for program in ["haystackctl", "haystackd"] {
        let overview = help(program);
        let common = Vec::from_iter(entries(&overview, "OPTIONS").into_iter().map(unwrapped));
        page += &format!("\n## {program}\n\n```text\n{}\n```\n", overview.trim_end());
        for command in &commands(program)[1..] {
            let help = help(command);
            let options = entries(&help, "OPTIONS");
            let own = options.iter().filter(|option| !common.contains(&unwrapped(option)));
            let own: String = own.map(|option| format!("{}\n", option.trim_end())).collect();
            let section = if own.is_empty() { own } else { format!("OPTIONS:\n{own}\n") };
            let shown = help.replace(&format!("OPTIONS:\n{}", options.concat()), &section);
            page += &format!("\n### {command}\n\n```text\n{}\n```\n", shown.trim_end());
        }
    }
    check_page("cli.md", "the `--help` of both programs", &page);
}

/// The section of a config key, from the help of its flag.
fn node_setting(option: &str) -> Option<String> {
    let option = unwrapped(option);
    let (flag, rest) = option.strip_prefix("--")?.split_once(" <").filter(|(flag, _)| *flag != "config")?;
    let (value, rest) = rest.split_once('>').unwrap();
    let rest = rest.trim_start_matches(['.', ' ']);
    let (meaning, default) = match rest.strip_suffix(']').and_then(|rest| rest.rsplit_once(" [default: ")) {
        Some((meaning, default)) => (meaning, format!(" Default: {default}.")),
        None => (rest, String::new()),
    };
    Some(format!("\n### `{}`\n\nValue: `{value}`.{default}\n\n{meaning}.\n", flag.replace('-', "_")))
}

/// The section of a cluster setting, from its entry in the help of `config set`.
fn cluster_setting(entry: &str) -> String {
    let (head, meaning) = entry.trim().split_once('\n').unwrap();
    let (name, value) = head.split_once(": ").unwrap();
    format!("\n### `{name}`\n\nValue: {value}.\n\n{}.\n", unwrapped(meaning))
}

#[test]
fn the_page_of_config_keys_is_current() {
    let node: String =
        entries(&help("haystackd run"), "OPTIONS").into_iter().filter_map(node_setting).collect();
    let cluster: String =
        entries(&help("haystackctl config set"), "SETTINGS").into_iter().map(cluster_setting).collect();
    let page = format!(
        "# Configuration\n\n\
         [Settings and conventions](settings.md) explains precedence, units and reloads.\n\n\
         ## Node settings\n\n\
         Each of these keys of the config file is also a flag of `haystackd run`, and a variable. A change needs a restart\n\
         unless the key says otherwise.\n\
         {node}\n\
         ## Cluster settings\n\n\
         `haystackctl config set KEY VALUE` changes these on all nodes at once, and they survive restarts.\n\
         {cluster}"
    );
    check_page(
        "config.md",
        "`daemon/haystackd/src/config/settings.rs` and `tools/ctl/src/settings.rs`",
        &page,
    );
}
