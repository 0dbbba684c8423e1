//! Compares the API with its OpenAPI document: generates random valid and invalid requests from the document, sends
//! them, and checks the answers against the document. The same seed gives the same requests.

use serde_json::{Map, Value, json};
use unibody_state::{Point, is_name};

use super::Node;
use crate::api::document;
use crate::api::document::VERSION_PATTERN;

/// Number of requests.
const REQUESTS: u32 = 600;
/// The names of a volume, a VM and a node, and a name that does not exist.
const NAMES: [&str; 4] = ["v", "m", "n1", "nothing"];

/// The document, with a check for the parts of JSON Schema that it uses.
struct Schemas(Value);

impl Schemas {
    /// Follows the references of a schema.
    fn resolve<'a>(&'a self, schema: &'a Value) -> &'a Value {
        match schema["$ref"].as_str() {
            Some(name) => {
                let path = name.strip_prefix('#').unwrap();
                self.resolve(
                    self.0
                        .pointer(path)
                        .unwrap_or_else(|| panic!("{name} is missing in the document")),
                )
            }
            None => schema,
        }
    }

    /// Checks a value. The error says why it does not match the schema.
    fn check(&self, schema: &Value, value: &Value) -> Result<(), String> {
        let schema = self.resolve(schema);
        let wrong = |why: &str| Err(format!("{value}: {why}"));
        if let Some(all) = schema["allOf"].as_array() {
            return all.iter().try_for_each(|part| self.check(part, value));
        }
        if let Some(one) = schema["oneOf"].as_array() {
            let errors: Vec<_> = one
                .iter()
                .filter_map(|part| self.check(part, value).err())
                .collect();
            return match one.len() - errors.len() {
                1 => Ok(()),
                0 => wrong(&format!("matches no variant: {errors:?}")),
                _ => wrong("matches several variants"),
            };
        }
        let kind = match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        let is_kind = match &schema["type"] {
            Value::Null => true,
            Value::Array(kinds) => kinds.contains(&json!(kind)),
            only => only == kind,
        };
        if !is_kind {
            return wrong(&format!("is a {kind}, not {}", schema["type"]));
        }
        if schema["enum"].as_array().is_some_and(|all| !all.contains(value)) {
            return wrong("is not one of the allowed values");
        }
        match value {
            Value::Number(number) => {
                let Some(number) = number.as_u64() else {
                    return wrong("is not a non-negative integer");
                };
                let (least, most) = limits(schema);
                let step = schema["multipleOf"].as_u64().unwrap_or(1);
                if !(least..=most).contains(&number) || !number.is_multiple_of(step) {
                    return wrong("is out of range");
                }
            }
            Value::String(text) => {
                let most = schema["maxLength"].as_u64().unwrap_or(u64::MAX);
                let fits = match schema["pattern"].as_str() {
                    Some(VERSION_PATTERN) => Point::try_from(text.clone()).is_ok(),
                    Some(_) => is_name(text),
                    None => true,
                };
                if text.len() as u64 > most || !fits {
                    return wrong("is too long or has invalid characters");
                }
            }
            Value::Array(all) => return all.iter().try_for_each(|one| self.check(&schema["items"], one)),
            Value::Object(object) => return self.check_object(schema, object),
            Value::Null | Value::Bool(_) => {}
        }
        Ok(())
    }

    fn check_object(&self, schema: &Value, object: &Map<String, Value>) -> Result<(), String> {
        let required = schema["required"].as_array().into_iter().flatten();
        if let Some(missing) = required
            .filter_map(Value::as_str)
            .find(|name| !object.contains_key(*name))
        {
            return Err(format!("{missing} is missing"));
        }
        let others = &schema["additionalProperties"];
        for (name, value) in object {
            let known = schema["properties"].get(name);
            match known {
                Some(known) => self.check(known, value),
                None if others == false => Err("is not known".into()),
                None if others.is_object() => self.check(others, value),
                None => Ok(()),
            }
            .map_err(|why| format!("{name}: {why}"))?;
        }
        Ok(())
    }
}

/// The smallest and the largest value of a number.
fn limits(schema: &Value) -> (u64, u64) {
    // Without an explicit limit, the limit of the type applies.
    let most = if schema["format"] == "int32" {
        u64::from(u32::MAX)
    } else {
        u64::MAX
    };
    (
        schema["minimum"].as_u64().unwrap_or(0),
        schema["maximum"].as_u64().unwrap_or(most),
    )
}

/// Generates random requests.
struct Generator<'a> {
    schemas: &'a Schemas,
    state: u64,
}

impl Generator<'_> {
    fn below(&mut self, count: usize) -> usize {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        (self.state >> 11) as usize % count
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())].clone()
    }

    /// A random value that the schema of the property `name` allows.
    fn value(&mut self, name: &str, schema: &Value) -> Value {
        let schemas = self.schemas;
        let schema = schemas.resolve(schema);
        if let Some(all) = schema["allOf"].as_array() {
            let mut whole = Map::new();
            for part in all {
                let Value::Object(part) = self.value(name, part) else {
                    panic!("the part {part} is not an object")
                };
                whole.extend(part);
            }
            return Value::Object(whole);
        }
        if let Some(one) = schema["oneOf"].as_array() {
            let one = self.pick(one);
            return self.value(name, &one);
        }
        if let Some(all) = schema["enum"].as_array() {
            return self.pick(all);
        }
        let kind = match &schema["type"] {
            Value::Array(kinds) => self.pick(kinds),
            only => only.clone(),
        };
        match kind.as_str().unwrap_or_else(|| panic!("{schema} has no type")) {
            "null" => Value::Null,
            "boolean" => json!(self.below(2) == 1),
            "integer" => {
                let (least, most) = limits(schema);
                let step = schema["multipleOf"].as_u64().unwrap_or(1);
                let usual = [least, most, least + 1, 1 << 20, 8 << 20, 60];
                let fits: Vec<u64> = usual
                    .into_iter()
                    .filter(|n| (least..=most).contains(n) && n % step == 0)
                    .collect();
                json!(self.pick(&fits))
            }
            "string" if schema["pattern"] == VERSION_PATTERN => json!(Point(self.pick(&[0, 1, u64::MAX]))),
            "string" if schema["pattern"].is_string() => json!(self.pick(&NAMES)),
            "string" => json!(match name {
                "definition" => self.pick(&["m 1", "m 1 v", "m", ""]),
                "spec" => self.pick(&["mem:0", "nothing,domain=x", "", "mem:64M,x"]),
                _ => self.pick(&[NAMES[0], NAMES[1], NAMES[2], NAMES[3], "", "größe / %", "a\nb"]),
            }),
            "array" => (0..self.below(3))
                .map(|_| self.value(name, &schema["items"]))
                .collect(),
            "object" => {
                let required = schema["required"].as_array().cloned().unwrap_or_default();
                let mut object = Map::new();
                for (name, property) in schema["properties"].as_object().into_iter().flatten() {
                    if required.contains(&json!(name)) || self.below(2) == 0 {
                        let value = self.value(name, property);
                        object.insert(name.clone(), value);
                    }
                }
                Value::Object(object)
            }
            kind => panic!("no values are generated for the type {kind}"),
        }
    }

    /// A copy of a body with a random mistake. Some mistakes leave some bodies valid.
    fn mistake(&mut self, body: &Value) -> Value {
        let Value::Object(mut object) = body.clone() else {
            return json!([]);
        };
        let names: Vec<_> = object.keys().cloned().collect();
        if names.is_empty() || self.below(5) == 0 {
            return object.into_iter().map(|(_, value)| value).collect();
        }
        let name = self.pick(&names);
        let wrong = [
            json!([]),
            json!({}),
            json!(-1),
            json!(0.5),
            json!(u64::MAX),
            json!("x".repeat(100)),
            json!(true),
        ];
        match self.below(4) {
            0 => drop(object.remove(&name)),
            1 => drop(object.insert("surprise".into(), json!(1))),
            2 if object[&name].is_object() => {
                let inner = self.mistake(&object[&name]);
                object.insert(name, inner);
            }
            _ => drop(object.insert(name, self.pick(&wrong))),
        }
        Value::Object(object)
    }
}

/// The documented response for a status, or for its class, such as 4XX.
fn documented(request: &Value, status: u16) -> Option<&Value> {
    let responses = &request["responses"];
    let class = format!("{}XX", status / 100);
    responses.get(status.to_string()).or_else(|| responses.get(class))
}

#[test]
fn answers_match_the_document() {
    let node = Node::start();
    let (status, text) = node.ask("GET", "/v1/openapi.json", &node.token, None);
    assert_eq!((status, text.as_str()), (200, document().as_str()));
    let schemas = Schemas(serde_json::from_str(&text).unwrap());
    let (status, no_such_path) = node.ask("GET", "/v1/nothing", &node.token, None);
    assert_eq!(status, 404);
    let mut requests = Vec::new();
    for (path, item) in schemas.0["paths"].as_object().unwrap() {
        // The stream of changes never ends, so it has a test of its own.
        let methods = item.as_object().unwrap().iter().filter(|_| path != "/v1/watch");
        requests.extend(methods.map(|(method, request)| (method.to_uppercase(), path.clone(), request)));
    }
    let mut random = Generator {
        schemas: &schemas,
        state: 0x9e37_79b9_7f4a_7c15,
    };
    let (mut succeeded, mut refused) = (0, 0);
    // A rotation ends the token, so it comes last.
    let (rotation, others): (Vec<_>, Vec<_>) = requests
        .into_iter()
        .partition(|(_, path, _)| path == "/v1/rotate");
    for number in 0..REQUESTS {
        let (method, path, request) = random.pick(if number + 2 < REQUESTS { &others } else { &rotation });
        let name = random.pick(&[NAMES[0], NAMES[1], NAMES[2], NAMES[3], "%FF", "gr%C3%B6%2F"]);
        let named = ["{name}", "{node}", "{disk}"]
            .iter()
            .fold(path.replace("{port}", "22"), |path, part| {
                path.replace(part, name)
            });
        let schema = &request["requestBody"]["content"]["application/json"]["schema"];
        let mut body = schema.is_object().then(|| random.value("", schema));
        if let Some(body) = body.as_mut().filter(|_| number % 2 == 0) {
            *body = random.mistake(body);
        }
        let text = body.as_ref().map(Value::to_string);
        let (status, answer) = node.ask(&method, &named, &node.token, text.as_deref());
        let exchange = format!("request {number}: {method} {named} {text:?}: {status} {answer}");
        let response = documented(request, status)
            .unwrap_or_else(|| panic!("this status is not documented: {exchange}"));
        if let Some(schema) = response.pointer("/content/application~1json/schema") {
            let answer = serde_json::from_str(&answer).unwrap_or_else(|error| panic!("{error}: {exchange}"));
            schemas
                .check(schema, &answer)
                .unwrap_or_else(|why| panic!("{why}: {exchange}"));
        }
        assert!(
            answer != no_such_path && status != 405,
            "the API does not serve a documented path: {exchange}"
        );
        match body.map(|body| schemas.check(schema, &body)) {
            Some(Err(why)) => {
                assert!(
                    (400..500).contains(&status),
                    "the API accepts an invalid body, {why}: {exchange}"
                );
                refused += 1;
            }
            _ => assert_ne!(status, 422, "the API refuses a valid body: {exchange}"),
        }
        succeeded += u32::from(status < 300);
        if path == "/v1/shutdown" {
            node.done("DELETE", &path, &json!(null));
        }
        if (path.ends_with("/drain") || path.ends_with("/maintenance")) && status < 300 {
            node.post(&named, json!({ "on": false }));
        }
    }
    assert!(
        succeeded > REQUESTS / 10 && refused > REQUESTS / 10,
        "{succeeded} succeeded, {refused} refused"
    );
}

#[test]
fn the_stream_of_changes_matches_the_document_also_for_deleted_volumes() {
    let node = Node::start();
    let schemas = Schemas(serde_json::from_str(&document()).unwrap());
    let lines = node.watch();
    let new = json!({ "name": "v", "size": 8 << 20 });
    node.post("/v1/volumes", new);
    node.done("DELETE", "/v1/volumes/v", &json!(null));
    let schema = json!({ "$ref": "#/components/schemas/Changes" });
    for line in lines {
        schemas
            .check(&schema, &line)
            .unwrap_or_else(|why| panic!("{why}: {line}"));
        if line["volumes"].get("v") == Some(&Value::Null) {
            return;
        }
    }
    panic!("the stream ended");
}

#[test]
fn documented_limits_are_enforced() {
    let document: Value = serde_json::from_str(&document()).unwrap();
    let limit = |schema: &str, name: &str| {
        let property = &document["components"]["schemas"][schema]["properties"][name];
        (property["minimum"].clone(), property["maximum"].clone())
    };
    let unit = limit("NewVolume", "stripe_unit");
    assert_eq!(unit, (json!(64 << 10), json!(64 << 20)));
    let node = Node::start();
    for (name, wrong) in [
        ("stripe_unit", [32 << 10, 128 << 20]),
        ("stripe_width", [0, 65]),
        ("mirror", [0, 4]),
        ("size", [0, (1 << 50) + 4096]),
    ] {
        let (least, most) = limit("NewVolume", name);
        assert!(
            least.as_u64().unwrap() > wrong[0] && most.as_u64().unwrap() < wrong[1],
            "{name}"
        );
        for wrong in wrong {
            let mut new = json!({ "name": "v", "size": 8 << 20 });
            new[name] = json!(wrong);
            assert_eq!(node.send("POST", "/v1/volumes", &new).0, 400, "{new}");
        }
    }
    // A node is also found by its number, in the decimal form of `node list --json` and in the hexadecimal form of
    // nodes.
    let id = node.cluster.identity().node;
    for node_name in [id.0.to_string(), id.to_string()] {
        node.post(&format!("/v1/nodes/{node_name}/drain"), json!({ "on": false }));
    }
}
