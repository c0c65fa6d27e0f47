//! Generates `docs/reference/commands.md` from the help of each command.
//!
//! Only the cargo feature `demo-sqlite` changes the help, so each build with it renders this page.

use clap::{Command, CommandFactory};

use super::Cli;
use postrider_servers::pages::compare_or_write;

/// The width of the help, in columns. Without a fixed width, clap uses the terminal's width.
const WIDTH: usize = 100;

const NOTICE: &str = "<!-- Generated from the help texts in crates/cli/src/args. Do not edit. -->";

/// Returns the long help as a code block, without values from the environment.
fn render_help(command: Command) -> String {
    let help = command.mut_args(|arg| arg.hide_env_values(true)).render_long_help().to_string();
    let lines: Vec<&str> = help.trim().lines().map(str::trim_end).collect();
    format!("```text\n{}\n```\n", lines.join("\n"))
}

fn render_index(root: &Command) -> String {
    let mut page = format!(
        "# Commands\n\n{NOTICE}\n\n\
         Run a command as `postrider [OPTIONS] <COMMAND>`. Add `--help` to see the text of its \
         section.\n\n| command | what it does |\n|---|---|\n"
    );
    for command in root.get_subcommands() {
        let name = command.get_name();
        let about = command.get_about().expect("a summary").to_string().replace('|', "\\|");
        page += &format!("| [`{name}`](#postrider-{name}) | {about} |\n");
    }
    let options = Cli::command()
        .term_width(WIDTH)
        .disable_help_subcommand(true)
        .mut_subcommands(|command| command.hide(true))
        .help_template("{all-args}{after-help}");
    page + "\n## Global options\n\n" + &render_help(options)
}

fn append_subcommands(page: &mut String, parent: &Command) {
    for command in parent.get_subcommands() {
        let name = command.get_bin_name().expect("a built command");
        let level = "#".repeat(name.split(' ').count());
        *page += &format!("\n{level} `{name}`\n\n{}", render_help(command.clone()));
        append_subcommands(page, command);
    }
}

#[test]
fn the_pages_show_the_help_of_every_command() {
    // The global options are hidden here, because the index shows them once.
    let mut root = Cli::command()
        .term_width(WIDTH)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .mut_args(|arg| arg.hide(true));
    root.build();
    let mut page = render_index(&root);
    append_subcommands(&mut page, &root);
    compare_or_write("docs/reference/commands.md", &page);
}
