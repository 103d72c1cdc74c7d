//! Describes the requests and responses of the admin API, from the source code of its types.

use std::collections::{BTreeMap, BTreeSet};

use lb_api::{FlowFilter, path};
use proc_macro2::TokenTree;
use regex::Regex;
use syn::{Attribute, Field, GenericArgument, Item, ItemEnum, Meta, PathArguments, Type};

use crate::markdown::{anchor, code, table, without_links, word_list};
use crate::read;
use crate::source::{doc_text, parse_folder};

/// Types that are strings in JSON.
const STRINGS: [&str; 10] = [
    "Endpoint",
    "Explanation",
    "IpAddr",
    "IpNet",
    "PoolName",
    "ServerName",
    "ServiceName",
    "SocketAddr",
    "String",
    "TraceClient",
];

/// The types of `lb-api` and `lb-config`, and the text so far.
#[derive(Default)]
struct Page {
    structs: BTreeMap<String, syn::ItemStruct>,
    enums: BTreeMap<String, ItemEnum>,
    /// The values of the enums that `words!` declares.
    words: BTreeMap<String, Vec<String>>,
    /// The doc comment of each constant with a path.
    paths: BTreeMap<String, String>,
    written: BTreeSet<String>,
    text: String,
}

/// Returns a section for each endpoint. A type is described at the first endpoint that uses it.
pub fn endpoints() -> String {
    let mut page = Page::default();
    // The types of `lb-api` come last, and replace those with the same name.
    let [config, api] = ["config/src", "api/src"].map(parse_folder);
    for item in config.iter().chain(&api).flat_map(|file| &file.items) {
        page.learn(item);
    }
    let get = path::GET_PATHS.map(|path| ("GET", "Query", path));
    let post = path::POST_PATHS.map(|path| ("POST", "Body", path));
    let type_name = Regex::new(r"\(super::(\w+)\)").unwrap();
    for (method, input, path) in get.into_iter().chain(post) {
        let comment = page.paths[path].clone();
        let types = type_name
            .captures_iter(&comment)
            .map(|found| found[1].to_owned());
        let types: Vec<String> = types.collect();
        page.text += &format!("## `{method} {path}`\n");
        for (part, name) in ["Response", input].iter().zip(&types).rev() {
            page.text += &format!("- {part}: {}\n", link(name));
        }
        page.text += "\n";
        types.iter().rev().for_each(|name| page.write_struct(name));
    }
    page.text += "## Errors\n";
    page.write_struct("ErrorResponse");
    for item in api.iter().flat_map(|file| &file.items) {
        if let Item::Struct(item) = item
            && arguments(&item.attrs, "derive").contains("Serialize")
        {
            let name = item.ident.to_string();
            let is_described = page.written.contains(&name) || STRINGS.contains(&name.as_str());
            assert!(is_described, "no endpoint in path.rs uses {name}");
        }
    }
    page.text.trim_end().to_owned() + "\n"
}

impl Page {
    fn learn(&mut self, item: &Item) {
        match item {
            Item::Struct(item) => _ = self.structs.insert(item.ident.to_string(), item.clone()),
            Item::Enum(item) => _ = self.enums.insert(item.ident.to_string(), item.clone()),
            Item::Const(item) => {
                if let syn::Expr::Lit(value) = &*item.expr
                    && let syn::Lit::Str(path) = &value.lit
                {
                    self.paths.insert(path.value(), doc_text(&item.attrs));
                }
            }
            Item::Macro(item) if item.mac.path.segments.last().unwrap().ident == "words" => {
                let tokens = Vec::from_iter(item.mac.tokens.clone());
                let [.., TokenTree::Ident(name), TokenTree::Group(values)] = &tokens[..] else {
                    panic!("words! has changed");
                };
                let words = values.stream().into_iter().filter_map(|token| match token {
                    TokenTree::Literal(word) => Some(word.to_string().replace('"', "")),
                    _ => None,
                });
                self.words.insert(name.to_string(), words.collect());
            }
            _ => {}
        }
    }

    /// Describes a struct, and then the structs in its fields.
    fn write_struct(&mut self, name: &str) {
        if !self.written.insert(name.to_owned()) {
            return;
        }
        let item = self.structs[name].clone();
        let is_request = ["Request", "Filter", "Query"]
            .iter()
            .any(|end| name.ends_with(end));
        let mut used = Vec::new();
        let (flattened, own): (Vec<&Field>, Vec<&Field>) =
            (item.fields.iter()).partition(|field| arguments(&field.attrs, "serde") == "flatten");
        let fields = self.field_table(own, is_request, &mut used);
        self.text += &format!("### {name}\n{}\n\n{fields}\n", description(&item.attrs));
        for field in flattened {
            let inner = split_type(&field.ty).0;
            if self.enums.contains_key(&inner) {
                self.write_variants(&inner, &mut used);
            } else {
                let (fields, meaning) = (link(&inner), description(&field.attrs));
                self.text += &format!("It also has the fields of {fields}. {meaning}\n\n");
                used.push(inner);
            }
        }
        used.iter().for_each(|name| self.write_struct(name));
    }

    /// Describes an enum with a field that names its variant.
    fn write_variants(&mut self, name: &str, used: &mut Vec<String>) {
        let item = self.enums[name].clone();
        let options = arguments(&item.attrs, "serde");
        let tag = options
            .strip_prefix("tag = \"")
            .expect(name)
            .split('"')
            .next()
            .unwrap();
        for (variant, word) in item.variants.iter().zip(variant_words(&item)) {
            let fields = self.field_table(&variant.fields, true, used);
            let description = description(&variant.attrs);
            self.text += &format!("With `{tag:?}: {word:?}`: {description}\n\n{fields}\n");
        }
    }

    fn field_table<'a>(
        &self,
        fields: impl IntoIterator<Item = &'a Field>,
        is_request: bool,
        used: &mut Vec<String>,
    ) -> String {
        let rows = fields.into_iter().map(|field| {
            let options = arguments(&field.attrs, "serde");
            assert!(
                !options.contains("rename"),
                "the manual would have the wrong name"
            );
            let mut kind = self.json_type(&field.ty, used);
            let mut meaning = description(&field.attrs);
            // In a response, a default is only for the answers of the last release.
            if options.contains("skip_serializing_if") || is_request && options.contains("default")
            {
                kind = format!("{}, optional", kind.trim_end_matches(" or null"));
                meaning = meaning.replace("`null`:", "Absent:");
            }
            [
                code(field.ident.as_ref().unwrap()),
                kind,
                meaning.trim_end_matches('.').to_owned(),
            ]
        });
        table(["field", "type", "meaning"], rows)
    }

    /// Returns the type in JSON, and adds the structs in it to `used`.
    fn json_type(&self, ty: &Type, used: &mut Vec<String>) -> String {
        let (name, inner) = split_type(ty);
        let inner: Vec<String> = inner.iter().map(|ty| self.json_type(ty, used)).collect();
        match name.as_str() {
            "" => format!("({})", inner.join(", ")),
            "Option" => format!("{} or null", inner[0]),
            "Vec" | "BTreeSet" => format!("array of {}", inner[0]),
            "BTreeMap" => format!("object with {} values", inner[1]),
            "bool" => "boolean".to_owned(),
            "f64" => "number".to_owned(),
            "u8" | "u16" | "u32" | "u64" | "usize" => "integer".to_owned(),
            name if STRINGS.contains(&name) => "string".to_owned(),
            name if self.words.contains_key(name) => word_list(&self.words[name]),
            name if self.enums.contains_key(name) => word_list(&variant_words(&self.enums[name])),
            name => {
                assert!(self.structs.contains_key(name), "what is {name} in JSON?");
                used.push(name.to_owned());
                link(name)
            }
        }
    }
}

/// Returns the name of a type, which is empty for a tuple, and the types in it.
fn split_type(ty: &Type) -> (String, Vec<&Type>) {
    let last = match ty {
        Type::Tuple(tuple) => return (String::new(), tuple.elems.iter().collect()),
        Type::Path(path) => path.path.segments.last().unwrap(),
        _ => panic!("a field has an unusual type"),
    };
    let mut inner = Vec::new();
    if let PathArguments::AngleBracketed(list) = &last.arguments {
        inner.extend(list.args.iter().filter_map(|argument| match argument {
            GenericArgument::Type(ty) => Some(ty),
            _ => None,
        }));
    }
    (last.ident.to_string(), inner)
}

/// Returns the names that serde gives to the variants.
fn variant_words(item: &ItemEnum) -> Vec<String> {
    let options = arguments(&item.attrs, "serde");
    let is_kebab = options.contains("\"kebab-case\"");
    assert!(
        is_kebab || options.contains("\"lowercase\""),
        "{}",
        item.ident
    );
    let boundary = Regex::new("(.)([A-Z])").unwrap();
    let names = item
        .variants
        .iter()
        .map(|variant| variant.ident.to_string());
    let separated = if is_kebab { "$1-$2" } else { "$1$2" };
    names
        .map(|name| boundary.replace_all(&name, separated).to_lowercase())
        .collect()
}

/// Returns the arguments of the attributes with this name.
fn arguments(attributes: &[Attribute], name: &str) -> String {
    let lists = attributes
        .iter()
        .filter_map(|attribute| match &attribute.meta {
            Meta::List(list) if list.path.is_ident(name) => Some(list.tokens.to_string()),
            _ => None,
        });
    lists.collect()
}

fn description(attributes: &[Attribute]) -> String {
    without_links(&doc_text(attributes))
        .replace("`None`", "`null`")
        .replace("Self::", "")
        .replace("`FlowFilter::LIMIT`", &FlowFilter::LIMIT.to_string())
}

fn link(name: &str) -> String {
    format!("[{name}](#{})", anchor(name))
}

#[test]
fn every_api_path_is_documented() {
    let page = read("docs/reference/admin-api.md");
    for (method, paths) in [("GET", &path::GET_PATHS[..]), ("POST", &path::POST_PATHS)] {
        for path in paths {
            assert!(page.contains(&format!("| `{method} {path}")), "{path}");
        }
    }
}
