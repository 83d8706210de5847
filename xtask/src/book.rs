//! `cargo xtask book`: builds the manual with mdBook and checks the links in all Markdown files.
//!
//! The book mirrors the layout of the repository and includes every Markdown file, so relative links work in both places
//! without being rewritten. A link to any other file or directory gets a plain page with its contents. Links are checked
//! in the built HTML, which leaves all parsing of Markdown to mdBook.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use xtask::workspace;

/// The directory of the manual.
const DOCS: &str = "node-bin/docs/";
/// The page that `index.html` redirects to.
const FIRST_PAGE: &str = "node-bin/docs/introduction.html";
/// Extensions of the files that pages can embed.
const IMAGE_EXTENSIONS: [&str; 2] = [".png", ".svg"];

/// Paths relative to the root of the repository, or to that of the book.
type Paths = BTreeSet<String>;

/// Runs the workflow.
pub fn book() -> Result<()> {
    let Some(mdbook) = workspace::or_skip(find_or_install_mdbook())? else {
        return Ok(());
    };
    let list_command = "git ls-files -z --cached --others --exclude-standard";
    let files: Paths = workspace::output_of(&mut workspace::command(list_command))?
        .split('\0')
        .filter(|file| workspace::root().join(file).is_file())
        .map(String::from)
        .collect();

    let source = empty_dir("book-source")?;
    let html = empty_dir("book")?;
    let mut problems = prepare_sources(&files, &source)?;
    let mut build = workspace::new_command(mdbook);
    build.arg("build").arg(source).arg("--dest-dir").arg(&html);
    workspace::run(build.env("MDBOOK_LOG", "warn"))?;
    // mdBook copies the first page here, where its relative links would break.
    let redirect = format!(
        "<!DOCTYPE html><meta http-equiv=\"refresh\" content=\"0; url={FIRST_PAGE}\">\
         <a href=\"{FIRST_PAGE}\">Introduction</a>\n"
    );
    workspace::write(&html.join("index.html"), redirect)?;

    let mut site = Site::default();
    site.load(&html, "")?;
    for page in site.add_linked_sources(&files)? {
        write_with_parents(&html.join(&page), &site.pages[&page])?;
    }
    problems.extend(site.broken_links());
    problems.extend(site.broken_mentions(&mentions()?));
    problems.extend(missing_safeguard_tests()?);

    println!("The book is at {}", html.join("index.html").display());
    for problem in &problems {
        println!("book: {problem}");
    }
    match problems.len() {
        0 => Ok(()),
        count => bail!("{count} problem(s)"),
    }
}

/// Finds mdBook 0.5, or installs conda-forge's in the target directory.
fn find_or_install_mdbook() -> Result<PathBuf> {
    let version = workspace::output_of(&mut workspace::command("mdbook --version"));
    if version.is_ok_and(|version| version.starts_with("mdbook v0.5.")) {
        return Ok("mdbook".into());
    }
    workspace::conda_binary("mdbook=0.5", "mdbook")
        .context("this needs `cargo install --locked mdbook@^0.5`, or micromamba")
}

fn empty_dir(name: &str) -> Result<PathBuf> {
    workspace::remove_dir(&workspace::target_subdir(name)?)?;
    workspace::target_subdir(name)
}

fn write_with_parents(path: &Path, bytes: impl AsRef<[u8]>) -> Result<()> {
    workspace::create_dir(path.parent().unwrap_or(path))?;
    workspace::write(path, bytes)
}

/// Writes mdBook's input to `dir`, and returns the problems with the table of contents.
fn prepare_sources(files: &Paths, dir: &Path) -> Result<Vec<String>> {
    let root = workspace::root();
    let is_input = |file: &&String| {
        file.ends_with(".md")
            || IMAGE_EXTENSIONS
                .iter()
                .any(|extension| file.ends_with(extension))
    };
    for file in files.iter().filter(is_input) {
        let bytes = fs::read(root.join(file)).with_context(|| format!("cannot read {file}"))?;
        write_with_parents(&dir.join("src").join(file), bytes)?;
    }
    let read = |name| workspace::read(&root.join(DOCS).join(name));
    let (summary, problems) = full_summary(&read("SUMMARY.md")?, files);
    workspace::write(&dir.join("src/SUMMARY.md"), summary)?;
    for name in ["book.toml", "book.css"] {
        workspace::write(&dir.join(name), read(name)?)?;
    }
    Ok(problems)
}

/// Rebases the manual's table of contents on the repository root and appends all other Markdown files, because mdBook
/// renders only what is listed. Also returns a problem for each page that is missing or unlisted.
fn full_summary(summary: &str, files: &Paths) -> (String, Vec<String>) {
    let mut unlisted: BTreeSet<_> = files.iter().filter(|file| file.ends_with(".md")).collect();
    unlisted.remove(&format!("{DOCS}SUMMARY.md"));
    let mut full_text = String::new();
    let mut problems = Vec::new();
    for line in summary.lines() {
        let Some((title, rest)) = line.split_once("](") else {
            full_text += &format!("{line}\n");
            continue;
        };
        let page = format!("{DOCS}{}", rest.trim_end_matches(')'));
        if unlisted.remove(&page) {
            full_text += &format!("{title}]({page})\n");
        } else {
            problems.push(format!("SUMMARY.md: {page} is missing, or listed twice"));
        }
    }
    full_text += "\n# Repository\n\n- [READMEs and guides]()\n";
    for file in unlisted {
        if file.starts_with(DOCS) {
            problems.push(format!("{file} is not in SUMMARY.md"));
        }
        let title = file.trim_end_matches("/README.md");
        full_text += &format!("  - [{title}]({file})\n");
    }
    (full_text, problems)
}

/// Finds the manual's pages that any file names by their full path, such as the runbook of an alert. Each line is
/// `FILE:PAGE`.
fn mentions() -> Result<String> {
    let mut grep = workspace::command("git grep --untracked -I --only-matching --no-color -E");
    grep.arg(format!(r"{DOCS}[a-zA-Z0-9_/-]+\.md(#[a-z0-9_-]+)?"));
    // The tests in this file name pages that do not exist.
    workspace::output_of(grep.args(["--", concat!(":!", file!())]))
}

/// Checks that the tests in the last column of *Architecture*'s table of safeguards exist.
fn missing_safeguard_tests() -> Result<Vec<String>> {
    let page = workspace::read(&workspace::root().join(DOCS).join("architecture.md"))?;
    let mut sections = page.split("\n## ");
    let section = sections.find(|section| section.starts_with("Safeguards"));
    let rows = section
        .context("architecture.md has no section on safeguards")?
        .lines();
    let names = rows.filter_map(|row| row.strip_suffix("` |")?.rsplit('`').next());
    let is_missing = |name: &&str| {
        let mut grep = workspace::command("git grep --untracked --quiet --fixed-strings");
        workspace::output_of(grep.arg(format!("fn {name}(")).args(["--", "*.rs"])).is_err()
    };
    let problem = |name| format!("architecture.md: names the test {name}, which does not exist");
    Ok(names.filter(is_missing).map(problem).collect())
}

/// The built book.
#[derive(Default)]
struct Site {
    /// The HTML of each page, by path.
    pages: BTreeMap<String, String>,
    /// Images, scripts and style sheets.
    assets: Paths,
}

impl Site {
    /// Reads `dir` recursively. `prefix` is its path in the book.
    fn load(&mut self, dir: &Path, prefix: &str) -> Result<()> {
        for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
            let entry = entry?;
            let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
            if entry.path().is_dir() {
                self.load(&entry.path(), &format!("{name}/"))?;
            } else if name.ends_with(".html") {
                self.pages.insert(name, workspace::read(&entry.path())?);
            } else {
                self.assets.insert(name);
            }
        }
        Ok(())
    }

    /// Adds a page for each linked file or directory of the repository, and points the links at it. A directory is
    /// represented by its README, or else by a list of its files. Returns the pages that are new or changed.
    fn add_linked_sources(&mut self, files: &Paths) -> Result<Paths> {
        let mut changed = Paths::new();
        for (page, mut html) in self.pages.clone() {
            for link in links(&html.clone()) {
                let (path, anchor) = split_anchor(link);
                let Some(target) = resolve(&page, path).filter(|target| !self.contains(target))
                else {
                    continue;
                };
                let directory = format!("{target}/");
                let children = files.iter().filter(|file| file.starts_with(&directory));
                let listing: String = children.map(|file| format!("{file}\n")).collect();
                let suffix = if files.contains(&target) {
                    ".html"
                } else if files.contains(&format!("{directory}README.md")) {
                    "/README.html"
                } else if !listing.is_empty() {
                    "/index.html"
                } else {
                    continue;
                };
                let name = format!("{target}{suffix}");
                if !self.contains(&name) {
                    let text = if listing.is_empty() {
                        workspace::read(&workspace::root().join(&target))?
                    } else {
                        listing
                    };
                    self.pages.insert(name.clone(), plain_page(&target, &text));
                    changed.insert(name);
                }
                let new_href = format!(" href=\"{}{suffix}{anchor}\"", path.trim_end_matches('/'));
                html = html.replace(&format!(" href=\"{link}\""), &new_href);
                changed.insert(page.clone());
            }
            self.pages.insert(page, html);
        }
        Ok(changed)
    }

    fn contains(&self, path: &str) -> bool {
        self.pages.contains_key(path) || self.assets.contains(path)
    }

    /// Whether `link`, relative to `page`, leads to an existing file and anchor.
    fn is_valid(&self, page: &str, link: &str) -> bool {
        let (path, anchor) = split_anchor(link);
        let Some(target) = resolve(page, path) else {
            return false;
        };
        match (anchor.strip_prefix('#'), self.pages.get(&target)) {
            (Some(id), Some(html)) => attributes(html, "id").any(|candidate| candidate == id),
            _ => self.contains(&target),
        }
    }

    fn broken_links(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (page, html) in &self.pages {
            for link in links(html)
                .into_iter()
                .filter(|link| !self.is_valid(page, link))
            {
                problems.push(format!("{page}: broken link to {link}").replace(".html", ".md"));
            }
        }
        problems
    }

    /// Checks the output of [`mentions`].
    fn broken_mentions(&self, mentions: &str) -> Vec<String> {
        let mentions = mentions.lines().filter_map(|line| line.rsplit_once(':'));
        mentions
            .filter(|(_, page)| !self.is_valid("", &page.replace(".md", ".html")))
            .map(|(file, page)| format!("{file}: names {page}, which does not exist"))
            .collect()
    }
}

/// The values of an attribute in all tags. mdBook escapes `<` in text, so every `<` starts a tag.
fn attributes<'a>(html: &'a str, name: &str) -> impl Iterator<Item = &'a str> {
    let start = format!(" {name}=\"");
    html.split('<').skip(1).filter_map(move |rest| {
        let tag = rest.split_once('>')?.0;
        Some(tag.split_once(&start)?.1.split_once('"')?.0)
    })
}

/// The links and embedded files of a page, except for absolute URLs.
fn links(html: &str) -> BTreeSet<&str> {
    let all_links = attributes(html, "href").chain(attributes(html, "src"));
    all_links
        .filter(|link| !link.contains("://") && !link.starts_with("mailto:"))
        .collect()
}

/// Splits a link before its `#`.
fn split_anchor(link: &str) -> (&str, &str) {
    link.split_at(link.find('#').unwrap_or(link.len()))
}

/// Resolves `path` relative to `page`. Returns `None` if it leaves the book.
fn resolve(page: &str, path: &str) -> Option<String> {
    if path.is_empty() {
        return Some(page.into());
    }
    if path.starts_with('/') {
        return None;
    }
    let mut parts: Vec<_> = page.split('/').collect();
    parts.pop();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => parts.truncate(parts.len().checked_sub(1)?),
            _ => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// A page that shows `text` verbatim. Browsers would download most source files instead of displaying them.
fn plain_page(title: &str, text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    format!(
        "<!DOCTYPE html><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\
         <meta name=\"color-scheme\" content=\"light dark\"><title>{title}</title>\n\
         <h1>{title}</h1>\n<pre>{text}</pre>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(names: &str) -> Paths {
        names.split(' ').map(String::from).collect()
    }

    /// A book in which `docs/a.html` has this link.
    fn site(link: &str) -> Site {
        let a = format!("<h1 id=\"top\"><a href=\"{link}\">a</a></h1>");
        let b = "<h2 id=\"here\">b</h2><code>&lt;a id=\"code\" href=\"none\"&gt;</code>";
        let pages = [("docs/a.html", &*a), ("crate/README.html", b)];
        Site {
            pages: pages.map(|(name, html)| (name.into(), html.into())).into(),
            assets: paths("docs/a.png"),
        }
    }

    #[test]
    fn a_link_is_broken_unless_its_file_and_anchor_exist() {
        for (link, is_broken) in [
            ("#top", false),
            ("./a.png", false),
            ("../crate/README.html#here", false),
            ("https://etcd.io/none", false),
            ("#here", true),
            ("b.html", true),
            ("/a.html", true),
            ("../../docs/a.html", true),
            ("../crate/README.html#code", true),
        ] {
            assert_eq!(
                site(link).broken_links().len(),
                usize::from(is_broken),
                "{link}"
            );
        }
    }

    #[test]
    fn links_to_source_files_and_directories_get_a_page() {
        let files = paths("crate/README.md xtask/src/book.rs");
        for (link, page) in [
            ("../crate", "crate/README.html"),
            ("../xtask/src/", "xtask/src/index.html"),
            ("../xtask/src/book.rs", "xtask/src/book.rs.html"),
        ] {
            let mut site = site(link);
            site.add_linked_sources(&files).unwrap();
            assert!(links(&site.pages["docs/a.html"]).contains(&*format!("../{page}")));
            assert_eq!(site.broken_links(), [""; 0]);
        }
        let mut site = site("../xtask/src/boo");
        site.add_linked_sources(&files).unwrap();
        assert_eq!(site.broken_links().len(), 1);
    }

    #[test]
    fn broken_doc_links_in_alert_rules_are_reported() {
        let mentions = "a.yaml:docs/a.md#top\nb.yaml:docs/a.md#none\nc.yaml:docs/c.md\n";
        assert_eq!(site("").broken_mentions(mentions).len(), 2);
    }

    #[test]
    fn the_summary_must_list_exactly_the_pages_of_the_manual() {
        let files = paths("kvstore/README.md node-bin/docs/a.md node-bin/docs/b.md");
        let (full, problems) = full_summary("- [A](a.md)\n- [C](c.md)\n", &files);
        assert!(full.starts_with("- [A](node-bin/docs/a.md)\n"), "{full}");
        assert!(full.contains("[kvstore](kvstore/README.md)"), "{full}");
        assert!(problems[0].contains("c.md is missing"), "{problems:?}");
        assert!(problems[1].contains("b.md is not in"), "{problems:?}");
        assert_eq!(problems.len(), 2);
    }
}
