//! Checks that the example line in `docs/sinks/index.md` has exactly the members that the sink
//! writes.

use crate::Line;

const GUIDE: &str = include_str!("../../../../../docs/sinks/index.md");

#[test]
fn the_example_line_of_the_guide_has_exactly_the_members_of_a_line() {
    let (_, rest) = GUIDE.split_once("```json\n").expect("the guide shows a line");
    let (line, _) = rest.split_once("\n```").expect("its end");
    let line: Line = serde_json::from_str(line).expect("a line");
    assert_eq!(line.payload(), b"{\"total\": 1.0}");
}
