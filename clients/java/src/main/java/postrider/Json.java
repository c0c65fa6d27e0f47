package postrider;

import java.util.ArrayList;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;

/** Takes JSON apart without changing its values, and without a library. */
final class Json {
  private static final Pattern STRING = Pattern.compile("(?s)\"(?:[^\"\\\\]++|\\\\.)*+\"");
  private static final Pattern MARK = Pattern.compile(STRING + "|[\\[\\]{},]");
  private static final Pattern TOKENS = Pattern.compile(
      "(?:" + STRING + "|[\\s\\[\\]{},:]++|-?\\d[\\d.eE+-]*+|true|false|null)*+");

  private Json() {}

  /** Returns whether the text has only tokens of JSON, which that of {@code toString} has not. */
  static boolean looksValid(String text) {
    return TOKENS.matcher(text).matches();
  }

  /** Returns an array's elements or an object's members as written. */
  static List<String> split(String text) {
    List<String> parts = new ArrayList<>();
    int depth = 0;
    int start = 0;
    for (var token = MARK.matcher(text); token.find(); ) {
      char mark = text.charAt(token.start());
      if (depth == 1 && ",]}".indexOf(mark) >= 0) {
        parts.add(text.substring(start, token.start()).strip());
      }
      depth += "[{".indexOf(mark) >= 0 ? 1 : "]}".indexOf(mark) >= 0 ? -1 : 0;
      start = depth == 1 && ",[{".indexOf(mark) >= 0 ? token.end() : start;
    }
    if (depth != 0 || parts.isEmpty()) {
      throw new IllegalArgumentException("the JSON is incomplete");
    }
    parts.remove("");
    return parts;
  }

  /** Returns an object's strings decoded, its member {@code raw} as written, and nothing else. */
  static Map<String, String> readTexts(String object, String raw) {
    Map<String, String> texts = new LinkedHashMap<>();
    boolean isAbsent = object == null || object.equals("null");
    for (String member : isAbsent ? List.<String>of() : split(object)) {
      var quoted = STRING.matcher(member);
      if (!quoted.lookingAt()) {
        throw new IllegalArgumentException("the JSON is no object");
      }
      String name = unquote(quoted.group());
      String value = member.substring(member.indexOf(':', quoted.end()) + 1).strip();
      if (name.equals(raw) || value.startsWith("\"")) {
        texts.put(name, name.equals(raw) ? value : unquote(value));
      }
    }
    return texts;
  }

  private static String unquote(String json) {
    var text = new StringBuilder();
    for (int at = 1; at < json.length() - 1; at++) {
      if (json.charAt(at) != '\\') {
        text.append(json.charAt(at));
      } else if (json.charAt(++at) == 'u') {
        text.append((char) HexFormat.fromHexDigits(json, at + 1, at + 5));
        at += 4;
      } else {
        text.append("\"\\/\b\f\n\r\t".charAt("\"\\/bfnrt".indexOf(json.charAt(at))));
      }
    }
    return text.toString();
  }
}
