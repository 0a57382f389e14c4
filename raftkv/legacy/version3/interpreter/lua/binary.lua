-- bit, struct and cmsgpack: numbers as bytes, without integers in the language.

local core = ...
local fail = core.fail
local G, protect, grow, check_order = core.G, core.protect, core.grow, core.check_order
local type, select, error, tonumber, next, unpack = type, select, error, tonumber, next, unpack
local byte, char, find, format, match, rep, reverse, sub =
  string.byte, string.char, string.find, string.format, string.match, string.rep, string.reverse, string.sub
local concat, floor, frexp, ldexp, huge = table.concat, math.floor, math.frexp, math.ldexp, math.huge

local WORD = 4294967296

local function wrong(position, name, wanted, value, none)
  local kind = value == nil and none or type(value)
  fail("bad argument #" .. position .. " to '" .. name .. "' (" .. wanted .. " expected, got " .. kind .. ")")
end

local function number(name, position, value, none)
  local found = tonumber(value)
  if not found then wrong(position, name, "number", value, none or "no value") end
  return found
end

-- ------------------------------------------------------------ bit
local AND = {} -- of two nibbles
for left = 0, 15 do
  for right = 0, 15 do
    local found, place = 0, 1
    local a, b = left, right
    while a > 0 and b > 0 do
      if a % 2 == 1 and b % 2 == 1 then found = found + place end
      a, b, place = floor(a / 2), floor(b / 2), place * 2
    end
    AND[left * 16 + right] = found
  end
end

local function rounded(value) -- to the nearest, halves to even
  local below = floor(value)
  local rest = value - below
  if rest > 0.5 or (rest == 0.5 and below % 2 == 1) then return below + 1 end
  return below
end

local function word(name, position, value) return rounded(number(name, position, value)) % WORD end
local function signed(value) return value >= 2147483648 and value - WORD or value end

local function band(left, right)
  local found, place = 0, 1
  while left > 0 and right > 0 do
    found = found + AND[left % 16 * 16 + right % 16] * place
    left, right, place = floor(left / 16), floor(right / 16), place * 16
  end
  return found
end

local Bit = {}
local COMBINED = {
  band = band,
  bor = function(left, right) return left + right - band(left, right) end,
  bxor = function(left, right) return left + right - 2 * band(left, right) end,
}
for name, combine in next, COMBINED do
  Bit[name] = function(...)
    local found = word(name, 1, (...))
    for at = 2, select("#", ...) do found = combine(found, word(name, at, (select(at, ...)))) end
    return signed(found)
  end
end
local SHIFTS = {
  lshift = function(value, by) return value * 2 ^ by % WORD end,
  rshift = function(value, by) return floor(value / 2 ^ by) end,
  arshift = function(value, by) return floor(signed(value) / 2 ^ by) % WORD end,
  rol = function(value, by) return value * 2 ^ by % WORD + floor(value / 2 ^ (32 - by)) end,
  ror = function(value, by) return floor(value / 2 ^ by) + value * 2 ^ (32 - by) % WORD end,
}
for name, shift in next, SHIFTS do
  Bit[name] = function(value, by) return signed(shift(word(name, 1, value), word(name, 2, by) % 32) % WORD) end
end
function Bit.tobit(value) return signed(word("tobit", 1, value)) end
function Bit.bnot(value) return signed(WORD - 1 - word("bnot", 1, value)) end
function Bit.bswap(value)
  value = word("bswap", 1, value)
  return signed(
    value % 256 * 16777216 + floor(value / 256) % 256 * 65536 + floor(value / 65536) % 256 * 256 + floor(value / 16777216)
  )
end
function Bit.tohex(value, digits)
  value, digits = word("tohex", 1, value), digits and signed(word("tohex", 2, digits)) or 8
  local text = format(digits < 0 and "%08X" or "%08x", value)
  digits = digits < 0 and -digits or digits
  return digits >= 8 and text or sub(text, 9 - digits)
end

-- ------------------------------------------------------------ numbers and bytes, the highest first
local function integer_bytes(value, size)
  local bytes = {}
  for at = size, 1, -1 do
    bytes[at] = char(value % 256) -- floors, so that a negative number becomes its complement
    value = floor(value / 256)
  end
  return concat(bytes)
end

local function integer_of(text, is_signed)
  local upper_half, lower_half, size = 0, 0, #text
  for at = 1, size do
    local one = byte(text, at)
    if at > size - 4 then lower_half = lower_half * 256 + one elseif at > size - 8 then upper_half = upper_half * 256 + one end
  end
  if is_signed and size > 0 and byte(text, 1) >= 128 then
    if size <= 4 then return lower_half - 256 ^ size end
    return (upper_half - 256 ^ ((size < 8 and size or 8) - 4)) * WORD + lower_half
  end
  return upper_half * WORD + lower_half
end

-- IEEE 754 of 4 or 8 bytes.
local function float_bytes(value, size)
  local digits, bias = size == 4 and 23 or 52, size == 4 and 127 or 1023
  local sign = (value < 0 or 1 / value < 0) and 1 or 0
  local exponent, fraction
  if value ~= value then
    sign, exponent, fraction = 1, 2 * bias + 1, 2 ^ (digits - 1)
  else
    value = sign == 1 and -value or value
    local mantissa, power = frexp(value)
    exponent = power - 1 + bias
    if value == 0 then
      exponent, fraction = 0, 0
    elseif value == huge then
      exponent, fraction = 2 * bias + 1, 0
    elseif exponent <= 0 then
      exponent, fraction = 0, rounded(ldexp(value, bias - 1 + digits))
    else
      fraction = rounded((mantissa * 2 - 1) * 2 ^ digits)
    end
    if fraction == 2 ^ digits then exponent, fraction = exponent + 1, 0 end
    if exponent > 2 * bias then exponent, fraction = 2 * bias + 1, 0 end
  end
  local head = (sign * (2 * bias + 2) + exponent) * 2 ^ (digits % 8) + floor(fraction / 2 ^ (digits - digits % 8))
  return integer_bytes(head, 2) .. integer_bytes(fraction % 2 ^ (digits - digits % 8), size - 2)
end

local function float_of(text)
  local size = #text
  local digits, bias = size == 4 and 23 or 52, size == 4 and 127 or 1023
  local head = byte(text, 1) * 256 + byte(text, 2)
  local sign, exponent = head >= 32768 and -1 or 1, floor(head % 32768 / 2 ^ (digits % 8))
  local fraction = head % 2 ^ (digits % 8) * 256 ^ (size - 2) + integer_of(sub(text, 3))
  if exponent == 2 * bias + 1 then return fraction == 0 and sign * huge or 0 / 0 end
  if exponent == 0 then return sign * ldexp(fraction, 1 - bias - digits) end
  return sign * ldexp(1 + fraction / 2 ^ digits, exponent - bias)
end

-- ------------------------------------------------------------ struct
local SIZES = { b = 1, h = 2, i = 4, l = 8, T = 8, f = 4, d = 8, x = 1, s = 0 }

-- The parts of a format one by one: letter, size, bytes of padding before it, whether the lowest byte is first.
local function parts(text, name)
  local at, little, align, total = 1, true, 1, 0
  return function(grown)
    total = total + (grown or 0)
    while at <= #text do
      local letter = sub(text, at, at)
      at = at + 1
      local digits = ""
      if find(letter, "[iIc!]") then
        digits = match(text, "^%d*", at)
        at = at + #digits
      end
      if letter == "<" or letter == ">" then
        little = letter == "<"
      elseif letter == "!" then
        align = tonumber(digits) or 8
        if align == 0 or frexp(align) ~= 0.5 then fail("alignment " .. align .. " is not a power of 2") end
      elseif letter ~= " " then
        local size = SIZES[letter] or SIZES[G.string.lower(letter)]
        if find(letter, "[FDXSC]") then size = nil end
        if letter == "c" then size = tonumber(digits) or 1 end
        if not size then fail("bad argument #1 to '" .. name .. "' (invalid format option '" .. letter .. "')") end
        if find(letter, "[iI]") and digits ~= "" then size = tonumber(digits) end
        if size > 32 and letter ~= "c" then
          fail("integral size " .. size .. " is larger than limit of 32")
        end
        local unit, padding = size < align and size or align, 0
        if not find(letter, "[csx]") and unit > 1 then padding = -total % unit end
        total = total + padding + size
        return letter, size, padding, little
      end
    end
  end
end

local Struct = {}

function Struct.pack(text, ...)
  local pieces, argument, following = {}, 0, parts(text, "pack")
  local letter, size, padding, little = following()
  while letter do
    local piece, grown = "\0", 0
    if letter ~= "x" then
      argument = argument + 1
      piece = (select(argument, ...))
      if letter == "s" or letter == "c" then
        if type(piece) == "number" then piece = G.tostring(piece) end
        if type(piece) ~= "string" then
          error("bad argument #" .. argument + 1 .. " to 'pack' (string expected, got " .. type(piece) .. ")", 2)
        end
        if letter == "s" then
          piece = piece .. "\0"
          grown = #piece
        elseif size == 0 then
          grown = #piece
        elseif #piece < size then
          error("bad argument #" .. argument + 2 .. " to 'pack' (string too short)", 2)
        else
          piece = sub(piece, 1, size)
        end
      else
        local value = number("pack", argument + 1, piece, "nil")
        piece = (letter == "f" or letter == "d") and float_bytes(value, size)
          or integer_bytes(value < 0 and -floor(-value) or floor(value), size)
        if little then piece = reverse(piece) end
      end
    end
    pieces[#pieces + 1] = rep("\0", padding) .. piece
    letter, size, padding, little = following(grown)
  end
  return G.table.concat(pieces)
end

function Struct.unpack(text, data, first)
  if type(data) ~= "string" then wrong(2, "unpack", "string", data, "no value") end
  local at, found, following = tonumber(first) or 1, {}, parts(text, "unpack")
  if at < 1 then error("bad argument #3 to 'unpack' (offset must be 1 or greater)", 2) end
  local letter, size, padding, little = following()
  while letter do
    local grown = 0
    at = at + padding
    if at + size - 1 > #data then error("bad argument #2 to 'unpack' (data string too short)", 2) end
    if letter == "s" then
      local last = find(data, "%z", at)
      if not last then error("unfinished string in data", 2) end
      found[#found + 1] = sub(data, at, last - 1)
      grown = last - at + 1
    elseif letter == "c" then
      if size == 0 then
        size = found[#found]
        if type(size) ~= "number" then error("format 'c0' needs a previous size", 2) end
        found[#found] = nil
        if at + size - 1 > #data then error("bad argument #2 to 'unpack' (data string too short)", 2) end
        grown = size
        found[#found + 1] = sub(data, at, at + size - 1)
        size = 0
      else
        found[#found + 1] = sub(data, at, at + size - 1)
      end
    elseif letter ~= "x" then
      local piece = sub(data, at, at + size - 1)
      if little then piece = reverse(piece) end
      found[#found + 1] = (letter == "f" or letter == "d") and float_of(piece) or integer_of(piece, find(letter, "%l"))
    end
    at = at + size + grown
    letter, size, padding, little = following(grown)
  end
  found[#found + 1] = at
  return unpack(found)
end

function Struct.size(text)
  local total, following = 0, parts(text, "size")
  local letter, size, padding = following()
  while letter do
    if letter == "s" then error("bad argument #1 to 'size' (option 's' has no fixed size)", 2) end
    if letter == "c" and size == 0 then error("bad argument #1 to 'size' (option 'c0' has no fixed size)", 2) end
    total = total + padding + size
    letter, size, padding = following()
  end
  return total
end

-- ------------------------------------------------------------ cmsgpack
local NESTED = 16 -- what is deeper becomes nil, as Redis has it
local pack_one

local function head(size, few, row)
  if size <= few[2] then return char(few[1] + size) end
  for at = 1, #row, 2 do
    if size < 256 ^ row[at + 1] then return char(row[at]) .. integer_bytes(size, row[at + 1]) end
  end
end

local function pack_number(value)
  if floor(value) ~= value or value >= 2 ^ 64 or value < -2 ^ 63 then
    local short = float_bytes(value, 4)
    if float_of(short) == value then return "\202" .. short end
    return "\203" .. float_bytes(value, 8)
  end
  if value >= 0 then return head(value, { 0, 127 }, { 0xCC, 1, 0xCD, 2, 0xCE, 4, 0xCF, 8 }) end
  if value >= -32 then return char(256 + value) end
  for at, size in next, { 1, 2, 4, 8 } do
    if value >= -(256 ^ size) / 2 then return char(0xCF + at) .. integer_bytes(value, size) end
  end
end

local function pack_table(pieces, table, depth)
  local most, count = 0, 0
  for key in next, table do
    count = count + 1
    if type(key) ~= "number" or key <= 0 or floor(key) ~= key then most = huge elseif key > most then most = key end
  end
  if most == count then
    pieces[#pieces + 1] = head(count, { 0x90, 15 }, { 0xDC, 2, 0xDD, 4 })
    for at = 1, count do pack_one(pieces, table[at], depth + 1) end
    return
  end
  check_order(table)
  pieces[#pieces + 1] = head(count, { 0x80, 15 }, { 0xDE, 2, 0xDF, 4 })
  for key, value in next, table do
    pack_one(pieces, key, depth + 1)
    pack_one(pieces, value, depth + 1)
  end
end

function pack_one(pieces, value, depth)
  local kind = type(value)
  if kind == "string" then
    pieces[#pieces + 1] = head(#value, { 0xA0, 31 }, { 0xD9, 1, 0xDA, 2, 0xDB, 4 })
    pieces[#pieces + 1] = value
  elseif kind == "number" then
    pieces[#pieces + 1] = pack_number(value)
  elseif kind == "boolean" then
    pieces[#pieces + 1] = value and "\195" or "\194"
  elseif kind == "table" and depth < NESTED then
    pack_table(pieces, core.real[value] or value, depth)
  else
    pieces[#pieces + 1] = "\192"
  end
end

local BAD, MISSING = "Bad data format in input.", "Missing bytes in input."
local unpack_one

local function take(data, at, size)
  if at + size - 1 > #data then fail(MISSING) end
  return sub(data, at, at + size - 1), at + size
end

local function row_of(data, at, count, pairs_too)
  local made = {}
  for place = 1, count do
    local key, value = place, nil
    if pairs_too then key, at = unpack_one(data, at) end
    value, at = unpack_one(data, at)
    if key ~= nil and key == key then made[key] = value end
  end
  return made, at
end

local SIZED = { [0xD9] = 1, [0xDA] = 2, [0xDB] = 4 }
local ROWS = { [0xDC] = 2, [0xDD] = 4, [0xDE] = 2, [0xDF] = 4 }
local NUMBERS = { [0xCC] = 1, [0xCD] = 2, [0xCE] = 4, [0xCF] = 8, [0xD0] = 1, [0xD1] = 2, [0xD2] = 4, [0xD3] = 8 }

function unpack_one(data, at)
  local code, text = byte(data, at), nil
  if not code then fail(MISSING) end
  at = at + 1
  if code < 0x80 then return code, at end
  if code >= 0xE0 then return code - 256, at end
  if code < 0x90 then return row_of(data, at, code - 0x80, true) end
  if code < 0xA0 then return row_of(data, at, code - 0x90) end
  if code < 0xC0 then return take(data, at, code - 0xA0) end
  if code == 0xC0 then return nil, at end
  if code == 0xC2 or code == 0xC3 then return code == 0xC3, at end
  if code == 0xCA or code == 0xCB then
    text, at = take(data, at, code == 0xCA and 4 or 8)
    return float_of(text), at
  end
  local size = SIZED[code] or ROWS[code] or NUMBERS[code]
  if not size then fail(BAD) end
  text, at = take(data, at, size)
  if NUMBERS[code] then return integer_of(text, code >= 0xD0), at end
  if SIZED[code] then return take(data, at, integer_of(text)) end
  return row_of(data, at, integer_of(text), code >= 0xDE)
end

local Pack = { _NAME = "cmsgpack", _VERSION = "lua-cmsgpack 0.4.0", _DESCRIPTION = "MessagePack C implementation for Lua" }

function Pack.pack(...)
  local count, pieces = select("#", ...), {}
  if count == 0 then error("bad argument #0 to 'pack' (MessagePack pack needs input.)", 2) end
  for at = 1, count do pack_one(pieces, (select(at, ...)), 0) end
  return G.table.concat(pieces)
end

local function unpacked(data, limit, at, name)
  if type(data) ~= "string" then wrong(1, name, "string", data, "no value") end
  if limit < 0 or at < 0 then fail("Invalid request to unpack with offset of " .. at .. " and limit of " .. #data .. ".") end
  if at > #data then fail("Start offset " .. at .. " greater than input length " .. #data .. ".") end
  local found, count = {}, 0
  at = at + 1
  while at <= #data and (limit == 0 or count < limit) do
    count = count + 1
    found[count], at = unpack_one(data, at)
  end
  return found, count, at > #data and -1 or at - 1
end

function Pack.unpack(data)
  local found, count = unpacked(data, 0, 0, "unpack")
  return unpack(found, 1, count)
end
function Pack.unpack_limit(data, limit, offset)
  local found, count, at = unpacked(data, number("unpack_limit", 2, limit), tonumber(offset) or 0, "unpack_limit")
  return at, unpack(found, 1, count)
end
function Pack.unpack_one(data, offset) return Pack.unpack_limit(data, 1, offset) end

G.bit, G.struct, G.cmsgpack = protect(Bit), protect(Struct), protect(Pack)
