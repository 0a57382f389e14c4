-- cjson: the texts, errors and limits of lua-cjson as Redis builds it.

local core = ...
local fail = core.fail
local G, protect, grow, spend, check_order = core.G, core.protect, core.grow, core.spend, core.check_order
local type, next, error, tonumber, rawget = type, next, error, tonumber, rawget
local byte, char, find, format, gsub, lower, match, sub =
  string.byte, string.char, string.find, string.format, string.gsub, string.lower, string.match, string.sub
local concat, floor, huge = table.concat, math.floor, math.huge

local null = newproxy(true)
getmetatable(null).__tostring = function() return "userdata: (nil)" end
getmetatable(null).__metatable = false

local defaults = {
  encode_depth = 1000, decode_depth = 1000, precision = 14, sparse = false, ratio = 2, safe = 10,
  encode_invalid = false, decode_invalid = true,
}

-- ------------------------------------------------------------ encode
local ESCAPES = { ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/", ["\b"] = "\\b", ["\t"] = "\\t", ["\n"] = "\\n",
  ["\f"] = "\\f", ["\r"] = "\\r", ["\127"] = "\\u007f" }
for code = 0, 31 do
  local one = char(code)
  ESCAPES[one] = ESCAPES[one] or format("\\u%04x", code)
end

local function quoted(text)
  if #text > 4096 then grow(#text * 2) end
  return '"' .. gsub(text, '[%c"\\/]', ESCAPES) .. '"'
end

local function number_text(settings, value)
  if value ~= value or value == huge or value == -huge then
    if not settings.encode_invalid then fail("Cannot serialise number: must not be NaN or Inf") end
    if settings.encode_invalid == "null" then return "null" end
  end
  return format("%." .. settings.precision .. "g", value)
end

-- The length of a table that is an array, nil for any other.
local function length(settings, table)
  local most, count = 0, 0
  for key in next, table do
    if type(key) ~= "number" or key < 1 or floor(key) ~= key then return end
    if key > most then most = key end
    count = count + 1
  end
  if settings.ratio > 0 and most > count * settings.ratio and most > settings.safe then
    if settings.sparse then return end
    fail("Cannot serialise table: excessively sparse array")
  end
  return most > 0 and most or nil
end

local append

local function append_table(settings, pieces, table, depth)
  if depth > settings.encode_depth then fail("Cannot serialise, excessive nesting (" .. depth .. ")") end
  local size = length(settings, table)
  if size then
    for at = 1, size do
      pieces[#pieces + 1] = at == 1 and "[" or ","
      append(settings, pieces, rawget(table, at), depth)
    end
    pieces[#pieces + 1] = "]"
    return
  end
  check_order(table)
  local before = "{"
  for key, value in next, table do
    if type(key) == "number" then
      key = '"' .. number_text(settings, key) .. '":'
    elseif type(key) == "string" then
      key = quoted(key) .. ":"
    else
      fail("Cannot serialise " .. type(key) .. ": table key must be a number or string")
    end
    pieces[#pieces + 1] = before .. key
    append(settings, pieces, value, depth)
    before = ","
  end
  pieces[#pieces + 1] = before == "{" and "{}" or "}"
end

function append(settings, pieces, value, depth)
  local kind = type(value)
  if kind == "string" then
    pieces[#pieces + 1] = quoted(value)
  elseif kind == "number" then
    pieces[#pieces + 1] = number_text(settings, value)
  elseif kind == "boolean" then
    pieces[#pieces + 1] = value and "true" or "false"
  elseif value == nil or value == null then
    pieces[#pieces + 1] = "null"
  elseif kind == "table" then
    append_table(settings, pieces, core.real[value] or value, depth + 1)
  else
    fail("Cannot serialise " .. kind .. ": type not supported")
  end
end

-- ------------------------------------------------------------ decode
local MARKS = { ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END",
  [","] = "T_COMMA", [":"] = "T_COLON" }
local UNESCAPES = { ['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t" }
local WORDS = { { "true", "T_BOOLEAN", true }, { "false", "T_BOOLEAN", false }, { "null", "T_NULL", null } }

local function utf8(code)
  if code < 0x80 then return char(code) end
  if code < 0x800 then return char(0xC0 + floor(code / 64), 0x80 + code % 64) end
  if code < 0x10000 then return char(0xE0 + floor(code / 4096), 0x80 + floor(code / 64) % 64, 0x80 + code % 64) end
  return char(0xF0 + floor(code / 262144), 0x80 + floor(code / 4096) % 64, 0x80 + floor(code / 64) % 64, 0x80 + code % 64)
end

local function unicode(text, at)
  local code = tonumber(match(text, "^%x%x%x%x", at) or "", 16)
  if not code then return end
  if code < 0xD800 or code > 0xDFFF then return utf8(code), at + 4 end
  local second = code < 0xDC00 and tonumber(match(text, "^\\u(%x%x%x%x)", at + 4) or "", 16)
  if not second or second < 0xDC00 or second > 0xDFFF then return end
  return utf8((code - 0xD800) * 1024 + second - 0xDC00 + 0x10000), at + 10
end

-- The string whose first character stands at `at`: itself and what follows it, or nil, a fault and its place.
local function string_at(text, at)
  local last = find(text, '["\\%z\1-\31]', at)
  if last and byte(text, last) == 34 then return sub(text, at, last - 1), last + 1 end
  local pieces = {}
  while true do
    local stop = find(text, '["\\%z]', at)
    if not stop or byte(text, stop) == 0 then return nil, "unexpected end of string", #text + 1 end
    pieces[#pieces + 1] = sub(text, at, stop - 1)
    if byte(text, stop) == 34 then return concat(pieces), stop + 1 end
    local code = sub(text, stop + 1, stop + 1)
    if code == "u" then
      local made, after = unicode(text, stop + 2)
      if not made then return nil, "invalid unicode escape code", stop end
      pieces[#pieces + 1], at = made, after
    elseif UNESCAPES[code] then
      pieces[#pieces + 1], at = UNESCAPES[code], stop + 2
    else
      return nil, "invalid escape code", stop
    end
  end
end

local function number_at(settings, text, at)
  local found = match(text, "^[+-]?0[xX]%x+", at)
    or match(text, "^[+-]?%d+%.?%d*[eE][+-]?%d+", at)
    or match(text, "^[+-]?%d+%.?%d*", at)
  if not settings.decode_invalid and (not found or find(found, "^+") or find(found, "^-?0[xX%d]")) then return end
  if found then return tonumber((gsub(found, "^+", ""))), at + #found end
  local word = lower(sub(text, at, at + 8))
  local sign, rest = match(word, "^([+-]?)(.*)")
  local value = find(rest, "^inf") and huge or find(rest, "^nan") and 0 / 0
  if not value then return end
  local size = #sign + (find(rest, "^infinity") and 8 or 3)
  return sign == "-" and -value or value, at + size
end

-- Kind, value, where it stands, and what follows it.
local function token(settings, text, at)
  at = find(text, "[^ \t\r\n]", at)
  if not at then return "T_END", nil, #text + 1, #text + 1 end
  local first = sub(text, at, at)
  if MARKS[first] then return MARKS[first], nil, at, at + 1 end
  if first == '"' then
    local value, after, place = string_at(text, at + 1)
    if not value then return after, nil, place, place end
    return "T_STRING", value, at, after
  end
  for _, word in next, WORDS do
    if sub(text, at, at + #word[1] - 1) == word[1] then return word[2], word[3], at, at + #word[1] end
  end
  local value, after = number_at(settings, text, at)
  if value then return "T_NUMBER", value, at, after end
  return find(first, "[-%d]") and "invalid number" or "invalid token", nil, at, at
end

local function unexpected(wanted, kind, at)
  fail("Expected " .. wanted .. " but found " .. kind .. " at character " .. at)
end

local SCALARS = { T_STRING = true, T_NUMBER = true, T_BOOLEAN = true, T_NULL = true }
local value_of

local function deeper(settings, depth, at)
  if depth > settings.decode_depth then
    fail("Found too many nested data structures (" .. depth .. ") at character " .. at)
  end
end

local function object_at(settings, text, at, depth)
  local made = {}
  local kind, key, place
  kind, key, place, at = token(settings, text, at)
  if kind == "T_OBJ_END" then return made, at end
  while true do
    if kind ~= "T_STRING" then unexpected("object key string", kind, place) end
    kind, _, place, at = token(settings, text, at)
    if kind ~= "T_COLON" then unexpected("colon", kind, place) end
    made[key], at = value_of(settings, text, depth, token(settings, text, at))
    kind, _, place, at = token(settings, text, at)
    if kind == "T_OBJ_END" then return made, at end
    if kind ~= "T_COMMA" then unexpected("comma or object end", kind, place) end
    kind, key, place, at = token(settings, text, at)
  end
end

local function array_at(settings, text, at, depth)
  local made, count = {}, 0
  local kind, value, place, after = token(settings, text, at)
  if kind == "T_ARR_END" then return made, after end
  while true do
    count = count + 1
    made[count], at = value_of(settings, text, depth, kind, value, place, after)
    kind, _, place, at = token(settings, text, at)
    if kind == "T_ARR_END" then return made, at end
    if kind ~= "T_COMMA" then unexpected("comma or array end", kind, place) end
    kind, value, place, after = token(settings, text, at)
  end
end

function value_of(settings, text, depth, kind, value, place, after)
  if SCALARS[kind] then return value, after end
  if kind ~= "T_OBJ_BEGIN" and kind ~= "T_ARR_BEGIN" then unexpected("value", kind, place) end
  deeper(settings, depth + 1, place)
  return (kind == "T_OBJ_BEGIN" and object_at or array_at)(settings, text, after, depth + 1)
end

-- ------------------------------------------------------------ the module
local function wrong(position, name, what)
  error("bad argument #" .. position .. " to '" .. name .. "' (" .. what .. ")", 3)
end

local function module()
  local settings = setmetatable({}, { __index = defaults }) -- they hold until the script ends
  local function set(field, value)
    if next(settings) == nil then
      core.undo_later(function()
        for name in next, defaults do settings[name] = nil end
      end)
    end
    settings[field] = value
  end
  local function whole(name, field, low, high)
    return function(value)
      if value ~= nil then
        value = tonumber(value)
        if not value or value < low or value > high then
          wrong(1, name, "expected integer between " .. low .. " and " .. high)
        end
        set(field, floor(value))
      end
      return settings[field]
    end
  end
  local self = {
    null = null, _NAME = "cjson", _VERSION = "2.1.0",
    encode_max_depth = whole("encode_max_depth", "encode_depth", 1, 2147483647),
    decode_max_depth = whole("decode_max_depth", "decode_depth", 1, 2147483647),
    encode_number_precision = whole("encode_number_precision", "precision", 1, 14),
  }
  function self.encode(...)
    if G.select("#", ...) ~= 1 then wrong(1, "encode", "expected 1 argument") end
    local pieces = {}
    append(settings, pieces, ..., 0)
    return G.table.concat(pieces)
  end
  function self.decode(...)
    if G.select("#", ...) ~= 1 then wrong(1, "decode", "expected 1 argument") end
    local text = ...
    if type(text) == "number" then text = format("%.14g", text) end
    if type(text) ~= "string" then
      wrong(1, "decode", "string expected, got " .. (text == nil and "nil" or type(text)))
    end
    spend(#text / 8)
    if find(text, "^.?%z") then fail("JSON parser does not support UTF-16 or UTF-32") end
    local value, at = value_of(settings, text, 0, token(settings, text, 1))
    local kind, _, place = token(settings, text, at)
    if kind ~= "T_END" then unexpected("the end", kind, place) end
    return value
  end
  function self.encode_sparse_array(convert, ratio, safe)
    if convert ~= nil then set("sparse", convert) end
    if ratio ~= nil then set("ratio", tonumber(ratio)) end
    if safe ~= nil then set("safe", tonumber(safe)) end
    return settings.sparse, settings.ratio, settings.safe
  end
  function self.encode_invalid_numbers(allowed)
    if allowed ~= nil then set("encode_invalid", allowed) end
    return settings.encode_invalid
  end
  function self.decode_invalid_numbers(allowed)
    if allowed ~= nil then set("decode_invalid", allowed) end
    return settings.decode_invalid
  end
  function self.encode_keep_buffer(keep) return keep == nil or keep end
  return self
end

local cjson = module()
function cjson.new() return (module()) end
G.cjson = protect(cjson)
