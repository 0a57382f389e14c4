-- The string, table and math libraries. The C functions do the work and check arguments; these wrappers charge for it.

local core = ...
local G, real, spend, copy, build = core.G, core.real, core.spend, core.copy, core.build
local bad_type, bad_argument, to_string, to_int = core.bad_type, core.bad_argument, core.to_string, core.to_int
local note_removal = core.note_removal

local type, select, rawget, next = type, select, rawget, next
local byte, format, rep, sub = string.byte, string.format, string.rep, string.sub
local concat, insert, remove, sort = table.concat, table.insert, table.remove, table.sort
local floor, log = math.floor, math.log

-- ------------------------------------------------------------ string
local String = core.String
String.char, String.len = string.char, string.len

function String.byte(...)
  local _, _, last = ...
  if last then spend(2 * select("#", byte(...))) end
  return byte(...)
end

function String.sub(...)
  local part = sub(...)
  if #part > 64 then copy(#part) end
  return part
end

function String.rep(...)
  local text, times = ...
  text, times = to_string(text), to_int(times)
  if text and times then
    if text == "" or times <= 0 then return "" end
    build(#text * times)
  end
  return rep(...)
end

for _, name in ipairs({ "lower", "upper", "reverse" }) do
  local convert = string[name]
  String[name] = function(...)
    local text = ...
    if type(text) == "string" then build(#text) end
    return convert(...)
  end
end

function String.format(...)
  local values, bytes = { ... }, 0
  for at = 1, #values do
    local value = values[at]
    bytes = bytes + (type(value) == "string" and #value + 16 or 80)
  end
  build(bytes)
  local text = format(...)
  if #text > bytes then build(#text - bytes) end -- %q and widths add at most a constant factor
  return text
end

function String.dump(...)
  if type((...)) ~= "function" then bad_type(1, "dump", "function", ...) end
  core.fail("unable to dump given function")
end

-- ------------------------------------------------------------ table
local Table = { getn = table.getn, setn = table.setn }

function Table.concat(...)
  local list, separator, first, last = ...
  if type(list) == "table" then
    local bytes, each = 0, separator and #(to_string(separator) or "") or 0
    for at = first and to_int(first) or 1, last and to_int(last) or #list do
      local value = rawget(list, at)
      if type(value) == "string" then
        bytes = bytes + #value + each
      elseif value then
        bytes = bytes + 24 + each
        spend(30)
      else
        break
      end
    end
    build(bytes)
  end
  return concat(...)
end

function Table.insert(...)
  local list, at, value = ...
  if real[list] and select("#", ...) > 1 then core.refuse_write() end
  if (value ~= nil or select("#", ...) == 3) and type(list) == "table" then
    at = to_int(at)
    if at and at < #list then spend((#list - at) * (at < 0 and 10 or 1.5)) end
  end
  return insert(...)
end

function Table.remove(...)
  local list, at = ...
  if at and type(list) == "table" then
    at = to_int(at)
    if at and at > 0 and at < #list then spend((#list - at) * 1.5) end
  end
  note_removal(list)
  return remove(...)
end

function Table.sort(...)
  local list, before = ...
  if type(list) == "table" and #list > 1 then
    local bytes = 0
    for at = 1, before and 0 or #list do
      local value = rawget(list, at)
      if type(value) == "string" then bytes = bytes + #value + 512 end
    end
    spend((#list * 7 + bytes / 128) * floor(log(#list) * 1.5 + 0.5))
  end
  return sort(...)
end

function Table.maxn(...)
  local list, most = ..., 0
  if type(list) ~= "table" then bad_type(1, "maxn", "table", ...) end
  for key in core.iterator(list), list do
    if type(key) == "number" and key > most then most = key end
  end
  return most
end

local function check_visit(name, ...)
  local list, visit = ...
  if type(list) ~= "table" then bad_type(1, name, "table", ...) end
  if type(visit) ~= "function" then bad_type(2, name, "function", ...) end
  return list, visit
end

function Table.foreach(...)
  local list, visit = check_visit("foreach", ...)
  for key, value in G.next, list do
    local found = visit(key, value)
    if found ~= nil then return found end
  end
end

function Table.foreachi(...)
  local list, visit = check_visit("foreachi", ...)
  for at = 1, #list do
    local found = visit(at, rawget(list, at))
    if found ~= nil then return found end
  end
end

-- ------------------------------------------------------------ math
local Math = {}
for name, value in next, math do Math[name] = value end
Math.mod = math.fmod

-- Redis' generator, drand48, in two halves of 24 bits. It has no state until a script uses it.
local high, low

local function forget_seed() high, low = nil, nil end

local function seed(number)
  if not high then core.undo_later(forget_seed) end
  number = number % 2 ^ 32
  high, low = floor(number / 256), number % 256 * 65536 + 0x330E
end

function Math.random(...)
  if not high then seed(core.answer(core.host.seed())) end
  local product = low * 0xECE66D + 11
  local rest = product % 2 ^ 24
  high, low = (high * 0xECE66D + low * 0x5DE + (product - rest) / 2 ^ 24) % 2 ^ 24, rest
  local drawn = (high * 128 + (low - low % 2 ^ 17) / 2 ^ 17) % 2147483647 / 2147483647
  local count, first, last = select("#", ...), ...
  if count == 0 then return drawn end
  if count > 2 then core.fail("wrong number of arguments") end
  first = to_int(first) or bad_type(1, "random", "number", ...)
  if count == 1 then first, last = 1, first else last = to_int(last) or bad_type(2, "random", "number", ...) end
  if first > last then bad_argument(count, "random", "interval is empty") end
  local offset = drawn * (last - first + 1)
  return offset - offset % 1 + first
end

function Math.randomseed(...) seed(to_int((...)) or bad_type(1, "randomseed", "number", ...)) end

G.string, G.table, G.math = core.protect(String), core.protect(Table), core.protect(Math)
getmetatable("").__index = String
getmetatable("").__metatable = core.protect({ __index = G.string })
