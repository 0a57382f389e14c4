-- The cjson library, with the output, errors and limits of lua-cjson as Redis builds it.

local core = ...
local fail, spend, build, bad_argument, bad_type = core.fail, core.spend, core.build, core.bad_argument, core.bad_type
local null, real, iterator = core.null, core.real, core.iterator
local type, next, select, tonumber, rawget = type, next, select, tonumber, rawget
local byte, char, find, format, gsub, lower, match, sub =
  string.byte, string.char, string.find, string.format, string.gsub, string.lower, string.match, string.sub
local concat, floor = table.concat, math.floor

local DEFAULTS = {
  encode_depth = 1000, decode_depth = 1000, precision = 14, sparse = false, ratio = 2, safe = 10,
  encode_invalid = false, decode_invalid = true, keep_buffer = true,
}

-- ------------------------------------------------------------ encode
local ESCAPED = '[%c"\\/]'
local ESCAPES = {
  ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/", ["\b"] = "\\b", ["\t"] = "\\t", ["\n"] = "\\n", ["\f"] = "\\f",
  ["\r"] = "\\r", ["\127"] = "\\u007f",
}
for code = 0, 31 do ESCAPES[char(code)] = ESCAPES[char(code)] or format("\\u%04x", code) end

-- State of the call in progress. No script code runs during a call.
local settings, number_format, pieces, size, bytes

local function escaped(text)
  spend(#text + 10)
  local _, plain = find(text, '^[^%c"\\/]*')
  if plain < #text then
    spend(#text * 2)
    if #text > core.LONG then build(#text + 5 * select(2, gsub(text, ESCAPED, ""))) end
    text = gsub(text, ESCAPED, ESCAPES)
  end
  bytes = bytes + #text
  return text
end

local function number_text(value)
  if value - value ~= 0 then
    if not settings.encode_invalid then fail("Cannot serialise number: must not be NaN or Inf") end
    if settings.encode_invalid == "null" then return "null" end
    if value ~= value then return "nan" end
  end
  spend(60)
  return format(number_format, value)
end

-- Returns the length of a table that is an array, and nil for any other table.
local function array_length(table)
  local most, count = 0, 0
  for key in iterator(table), table do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return end
    if key > most then most = key < 2 ^ 31 and key or -2 ^ 31 end -- overflows as in C: timestamps make an object
    count = count + 1
  end
  if settings.ratio > 0 and most > count * settings.ratio and most > settings.safe then
    if settings.sparse then return end
    fail("Cannot serialise table: excessively sparse array")
  end
  return most > 0 and most or nil
end

local add

local function add_table(table, depth)
  if depth > settings.encode_depth then fail("Cannot serialise, excessive nesting (" .. depth .. ")") end
  local length = array_length(table)
  if length then
    for at = 1, length do
      size = size + 1
      pieces[size] = at == 1 and "[" or ","
      add(rawget(table, at), depth)
    end
    size = size + 1
    pieces[size] = "]"
    return
  end
  local before = '{"'
  for key, value in iterator(table), table do
    local kind = type(key)
    if kind ~= "string" and kind ~= "number" then
      fail("Cannot serialise " .. kind .. ": table key must be a number or string")
    end
    pieces[size + 1], pieces[size + 2], pieces[size + 3] = before, kind == "string" and escaped(key) or number_text(key), '":'
    size, before = size + 3, ',"'
    add(value, depth)
  end
  size = size + 1
  pieces[size] = before == '{"' and "{}" or "}"
end

function add(value, depth)
  local kind = type(value)
  if kind == "table" then return add_table(real[value] or value, depth + 1) end
  size = size + 1
  if kind == "string" then
    pieces[size], pieces[size + 1], pieces[size + 2] = '"', escaped(value), '"'
    size = size + 2
  elseif kind == "number" then
    pieces[size] = number_text(value)
  elseif kind == "boolean" then
    pieces[size] = value and "true" or "false"
  elseif value == nil or value == null then
    pieces[size] = "null"
  else
    fail("Cannot serialise " .. kind .. ": type not supported")
  end
end

-- ------------------------------------------------------------ decode: tokens
local MARKS = {
  ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END", [","] = "T_COMMA",
  [":"] = "T_COLON", ["\0"] = "T_END", [""] = "T_END",
}
local UNESCAPES = { ['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t" }
local WORDS = { t = { "true", "T_BOOLEAN", true }, f = { "false", "T_BOOLEAN", false }, n = { "null", "T_NULL", null } }

local function utf8(code)
  if code < 0x80 then return char(code) end
  if code < 0x800 then return char(0xC0 + floor(code / 64), 0x80 + code % 64) end
  if code < 0x10000 then return char(0xE0 + floor(code / 4096), 0x80 + floor(code / 64) % 64, 0x80 + code % 64) end
  return char(0xF0 + floor(code / 262144), 0x80 + floor(code / 4096) % 64, 0x80 + floor(code / 64) % 64, 0x80 + code % 64)
end

local function unicode_at(text, at)
  local code = tonumber(match(text, "^%x%x%x%x", at) or "", 16)
  if not code then return end
  if code < 0xD800 or code > 0xDFFF then return utf8(code), at + 4 end
  local second = code < 0xDC00 and tonumber(match(text, "^\\u(%x%x%x%x)", at + 4) or "", 16)
  if not second or second < 0xDC00 or second > 0xDFFF then return end
  return utf8((code - 0xD800) * 1024 + second - 0xDC00 + 0x10000), at + 10
end

-- Parses a string whose first character is at `at`. Returns it and the next position, or nil, an error and its position.
local function string_at(text, at)
  local parts = {}
  while true do
    local _, last, part = find(text, '^([^"\\%z]*)', at)
    local code = byte(text, last + 1)
    parts[#parts + 1] = part
    if code == 34 then return concat(parts), last + 2 end
    if code ~= 92 then return nil, "unexpected end of string", last + 1 end
    code = sub(text, last + 2, last + 2)
    if code == "u" then
      part, at = unicode_at(text, last + 3)
      if not part then return nil, "invalid unicode escape code", last + 1 end
    else
      part, at = UNESCAPES[code], last + 3
      if not part then return nil, "invalid escape code", last + 1 end
    end
    parts[#parts + 1] = part
  end
end

-- Returns the numeral that strtod would read at `at`.
local function numeral_at(text, at)
  local found, exponent = match(text, "^[+-]?0[xX]%x*%.?%x*", at), "^[pP][+-]?%d+"
  if not (found and find(found, "[xX]%.?%x")) then
    found, exponent = match(text, "^[+-]?%d*%.?%d*", at), "^[eE][+-]?%d+"
  end
  if find(found, "%d") then return found .. (match(text, exponent, at + #found) or "") end
  local word = lower(sub(text, at, at + 8))
  return match(word, "^[+-]?infinity") or match(word, "^[+-]?inf") or match(word, "^[+-]?nan")
end

-- Returns the type, value, start and end of the next token. On an error, the message replaces the type.
local function token(text, at)
  at = find(text, "[^ \t\r\n]", at) or #text + 1
  local first = sub(text, at, at)
  if MARKS[first] then return MARKS[first], nil, at, at + 1 end
  if first == '"' then
    local value, after, place = string_at(text, at + 1)
    if not value then return after, nil, place end
    return "T_STRING", value, at, after
  end
  local word = WORDS[first]
  if word and sub(text, at, at + #word[1] - 1) == word[1] then return word[2], word[3], at, at + #word[1] end
  local head, numeric = lower(sub(text, at, at + 3)), find(first, "[-%d]")
  local unusual = first == "+" or find(head, "^-?0[x%d]") or find(head, "^-?inf") or find(head, "^-?nan")
  if not (numeric or (unusual and settings.decode_invalid)) then return "invalid token", nil, at end
  local numeral = (settings.decode_invalid or not unusual) and numeral_at(text, at)
  if not numeral then return "invalid number", nil, at end
  return "T_NUMBER", tonumber(numeral), at, at + #numeral
end

-- ------------------------------------------------------------ decode: values
-- Each function has a fast path that uses one pattern, and leaves other input and all errors to `token`.
local function unexpected(wanted, kind, at) fail("Expected " .. wanted .. " but found " .. kind .. " at character " .. at) end

local SCALARS = { T_STRING = true, T_NUMBER = true, T_BOOLEAN = true, T_NULL = true }
local value_at

local function key_at(text, at)
  local kind, key, place, after = token(text, at)
  if kind ~= "T_STRING" then unexpected("object key string", kind, place) end
  local _
  kind, _, place, after = token(text, after)
  if kind ~= "T_COLON" then unexpected("colon", kind, place) end
  return after - 1, key
end

-- Returns whether the aggregate ends here, and the position after the separator.
local function separator_at(text, at, closing, wanted)
  local kind, _, place, after = token(text, at)
  if kind ~= "T_COMMA" and kind ~= closing then unexpected(wanted, kind, place) end
  return kind == closing, after
end

local function object_at(text, at, depth)
  local object = {}
  local _, last, key = find(text, "^[ \t\r\n]*}", at)
  if last then return object, last + 1 end
  while true do
    _, last, key = find(text, '^[ \t\r\n]*"([^"\\%z]*)":[ \t\r\n]*', at)
    if not last then last, key = key_at(text, at) end
    object[key], at = value_at(text, last + 1, depth)
    local code = byte(text, at)
    local ended = code == 125
    if ended or code == 44 then at = at + 1 else ended, at = separator_at(text, at, "T_OBJ_END", "comma or object end") end
    if ended then return object, at end
  end
end

local function array_at(text, at, depth)
  local array = {}
  local _, last = find(text, "^[ \t\r\n]*%]", at)
  if last then return array, last + 1 end
  for index = 1, #text do
    array[index], at = value_at(text, at, depth)
    local code = byte(text, at)
    local ended = code == 93
    if ended or code == 44 then at = at + 1 else ended, at = separator_at(text, at, "T_ARR_END", "comma or array end") end
    if ended then return array, at end
  end
end

-- Parses a value. Returns it and the position after it.
function value_at(text, at, depth)
  local code = byte(text, at) or 0
  if code == 32 then
    at = at + 1
    code = byte(text, at) or 0
  end
  if code == 34 then
    local _, last, value = find(text, '^([^"\\%z]*)"', at + 1)
    if last then return value, last + 1 end
  elseif code >= 45 and code <= 57 and code ~= 46 and settings.decode_invalid then
    local _, last, numeral = find(text, "^([-%d.]+)[,%]}]", at)
    local value = last and tonumber(numeral)
    if value then return value, last end
  end
  if code ~= 123 and code ~= 91 then
    local kind, value, place, after = token(text, at)
    if SCALARS[kind] then return value, after end
    if kind ~= "T_OBJ_BEGIN" and kind ~= "T_ARR_BEGIN" then unexpected("value", kind, place) end
    code, at = byte(text, place), place
  end
  if depth >= settings.decode_depth then
    fail("Found too many nested data structures (" .. depth + 1 .. ") at character " .. at)
  end
  return (code == 123 and object_at or array_at)(text, at + 1, depth + 1)
end

-- ------------------------------------------------------------ the module
local function integer_option(field, low, high)
  return function(position, name, ...)
    local value = core.to_int((select(position, ...))) or bad_type(position, name, "number", ...)
    if value < low or value > high then bad_argument(1, name, "expected integer between " .. low .. " and " .. high) end
    return value
  end, field
end

local function switch_option(field, third)
  return function(position, name, ...)
    local value = select(position, ...)
    if type(value) == "boolean" then return value end
    value = core.to_string(value) or bad_type(position, name, "string", ...)
    if value == "on" or value == "off" then return value == "on" end
    return value == third and value or bad_argument(position, name, "invalid option '" .. value .. "'")
  end, field
end

local INT_MAX = 2147483647
local OPTIONS = { -- for each function, the parser and the setting name of each argument
  encode_max_depth = { { integer_option("encode_depth", 1, INT_MAX) } },
  decode_max_depth = { { integer_option("decode_depth", 1, INT_MAX) } },
  encode_number_precision = { { integer_option("precision", 1, 14) } },
  encode_keep_buffer = { { switch_option("keep_buffer") } },
  encode_invalid_numbers = { { switch_option("encode_invalid", "null") } },
  decode_invalid_numbers = { { switch_option("decode_invalid") } },
  encode_sparse_array = {
    { switch_option("sparse") }, { integer_option("ratio", 0, INT_MAX) }, { integer_option("safe", 0, INT_MAX) },
  },
}

local function new()
  local own = DEFAULTS -- replaced by a copy when the script changes a setting, and reset after the run
  local module = { null = null, _NAME = "cjson", _VERSION = "2.1.0" }
  local function reset() own = DEFAULTS end

  for name, options in next, OPTIONS do
    module[name] = function(...)
      if select("#", ...) > #options then bad_argument(#options + 1, name, "found too many arguments") end
      local values = {}
      for position, option in ipairs(options) do
        if select(position, ...) ~= nil then
          if own == DEFAULTS then
            own = setmetatable({}, { __index = DEFAULTS })
            core.undo_later(reset)
          end
          own[option[2]] = option[1](position, name, ...)
        end
        values[position] = own[option[2]]
      end
      return unpack(values)
    end
  end

  function module.encode(...)
    if select("#", ...) ~= 1 then bad_argument(1, "encode", "expected 1 argument") end
    settings, number_format = own, own.precision == 14 and "%.14g" or "%." .. own.precision .. "g"
    pieces, size, bytes = {}, 0, 0
    add(..., 0)
    build(bytes + size * 4)
    local text = concat(pieces)
    pieces = nil
    return text
  end

  function module.decode(...)
    if select("#", ...) ~= 1 then bad_argument(1, "decode", "expected 1 argument") end
    local text = core.to_string((...)) or bad_type(1, "decode", "string", ...)
    core.copy(#text)
    spend(#text)
    if #text >= 2 and find(text, "^.?%z") then fail("JSON parser does not support UTF-16 or UTF-32") end
    settings = own
    local value, at = value_at(text, 1, 0)
    if at <= #text then
      local kind, _, place = token(text, at)
      if kind ~= "T_END" then unexpected("the end", kind, place) end
    end
    return value
  end

  function module.new()
    local made = new()
    for _, value in next, made do
      if type(value) == "function" then core.add_to_library(value) end
    end
    return made
  end

  return module
end

core.G.cjson = core.protect(new())
