function String.dump(...)
  if type((...)) ~= "function" then bad_type(1, "dump", "function", ...) end
  core.host.refused("unable to dump given function")
  core.fail("unable to dump given function")
end

-- ------------------------------------------------------------ sorting
-- No hook runs while C compares, and some orders make Lua's quicksort quadratic. So a Lua function makes the comparisons
-- of a list whose worst case is above that of SORT_ITEMS_MAX numbers.
local SORT_ITEMS_MAX, ITEM_STEPS, FEW_ITEMS = 2 ^ 15, 7, 16
local LESS_STEPS = 4 -- the part of ITEM_STEPS that `less` pays by its instructions
local ZERO_STEPS = 4 -- Lua compares strings piece by piece, with several calls for each zero byte
local HUGE_BYTES = 2 ^ 16 -- for such strings, the next call of the hook could come too late
local library, find = core.environment["(library)"], string.find

local function less(left, right) return left < right end

local function less_in_time(left, right)
  core.answer(core.host.check_time())
  return left < right
end

function Table.sort(...)
  local list, before = ...
  if type(list) ~= "table" or #list < 2 then return sort(...) end
  local bytes, zeros, compare = 0, 0, less
  for at = 1, before and 0 or #list do
    local value = rawget(list, at)
    if type(value) == "string" then
      bytes = bytes + #value + 512
      if find(value, "\0", 1, true) then
        zeros = zeros + #value -- at most
        if #value > HUGE_BYTES then compare = less_in_time end
      end
    end
  end
  local steps = #list * ITEM_STEPS + bytes / 128
  local is_long = before == nil and #list * (steps + zeros * ZERO_STEPS) > SORT_ITEMS_MAX ^ 2 * ITEM_STEPS
  spend((is_long and steps - #list * LESS_STEPS or steps) * floor(log(#list) * 1.5 + 0.5))
  if is_long then return sort(list, compare) end
  if not library[before] or #list <= FEW_ITEMS then return sort(...) end
  return sort(list, function(left, right) return (before(left, right)) end) -- it may be a C function
end

-- ------------------------------------------------------------ shifting
-- No hook runs while C shifts elements, and each missing one can resize the table. So a Lua loop makes the same stores if
-- a sample of the range has a gap. Testing every element would take longer than the shift.
local SAMPLE_STRIDE, SHIFT_STEPS = 127, 1.44
local rawset = rawset

local function has_gap(list, first, last)
  for at = last - SAMPLE_STRIDE, first, -SAMPLE_STRIDE do
    if rawget(list, at) == nil then return true end
  end
end

function Table.insert(...)
  local list, at, value = ...
  if real[list] and select("#", ...) > 1 then core.refuse_write() end
  at = (value ~= nil or select("#", ...) == 3) and type(list) == "table" and to_int(at)
  if not at then return insert(...) end
  local last = #list
  if at < last then spend((last - at) * SHIFT_STEPS) end
  if last - at < SAMPLE_STRIDE or select("#", ...) > 3 or not has_gap(list, at, last) then
    return insert(list, at, select(3, ...))
  end
  for from = last, at, -1 do rawset(list, from + 1, rawget(list, from)) end
  rawset(list, at + 0, value) -- the sum turns -0 into 0
end

function Table.remove(...)
  local list, at = ...
  note_removal(list)
  at = at and type(list) == "table" and to_int(at)
  if not at or at < 1 then return remove(...) end
  local last = #list
  if at < last then spend((last - at) * SHIFT_STEPS) end
  if last - at < SAMPLE_STRIDE or not has_gap(list, at, last) then return remove(...) end
  local value = rawget(list, at)
  for to = at, last - 1 do rawset(list, to, rawget(list, to + 1)) end
  rawset(list, last, nil)
  return value
end

-- ------------------------------------------------------------ arguments that C converts to integers
local integer_argument, integer_arguments = core.integer_argument, core.integer_arguments
local tonumber, unpack, char, gsub = tonumber, unpack, string.char, string.gsub

function String.byte(...)
  local text, first, last = ...
  if not last then return byte(...) end -- no index that is out of range selects a byte
  first, last = integer_argument(first), integer_argument(last)
  spend(2 * select("#", byte(text, first, last)))
  return byte(text, first, last)
end

local COMMON_INDEXES = {} -- a lookup takes a fraction of the time of a call
for at = -63, 4096 do COMMON_INDEXES[at] = true end

function String.sub(...)
  local text, first, last = ...
  if (COMMON_INDEXES[first] or (tonumber(first) or 0) < 2 ^ 63)
    and (last == first or not last or COMMON_INDEXES[last] or (tonumber(last) or 0) < 2 ^ 63) then
    text = sub(...)
  else
    text = sub(integer_arguments(2, 3, ...))
  end
  if #text > 64 then copy(#text) end
  return text
end

local BYTES = {}
for code = 0, 255 do BYTES[code] = true end

function String.char(...)
  local count = select("#", ...)
  if count == 1 and BYTES[...] then return char(...) end
  local codes = { ... }
  for at = 1, count do
    if not BYTES[codes[at]] then codes[at] = integer_argument(codes[at]) end
  end
  return char(unpack(codes, 1, count))
end

local concat_unchecked = Table.concat

function Table.concat(...)
  local _, _, first, last = ...
  if first or last then return (concat_unchecked(integer_arguments(3, 4, ...))) end
  return (concat_unchecked(...))
end

-- For each conversion of string.format that takes an integer: the range in which C defines it.
local UNSIGNED, SIGNED, INT = { 0, 2 ^ 64 }, { -2 ^ 63, 2 ^ 63 }, { -2 ^ 31, 2 ^ 31 }
local RANGES = { o = UNSIGNED, u = UNSIGNED, x = UNSIGNED, X = UNSIGNED, d = SIGNED, i = SIGNED, c = INT }

-- Rewrites the format and the values in a list of arguments, so that each number is within its range.
local function convert_as_x86(values)
  local at = 1
  spend(#values[1] / 2)
  values[1] = gsub(values[1], "%%([-+ #0]*)(%d?%d?)(%.?%d?%d?)(.?)", function(flags, width, precision, kind)
    if kind == "%" then return end
    at = at + 1
    local range = #flags <= 5 and RANGES[kind]
    local number = range and tonumber(values[at])
    if not number or number >= range[1] and number < range[2] then return end
    if range ~= UNSIGNED then
      values[at] = range[1]
      return
    end
    spend(300)
    values[at] = core.answer(core.host.format_unsigned(flags, tonumber(width) or 0, precision, kind, number))
    return "%s"
  end)
end

function String.format(...)
  local values, bytes, count, least, most = { ... }, 0, select("#", ...), 0, 0
  for at = 1, count do
    local value = values[at]
    if type(value) == "string" then
      bytes, value = bytes + #value + 16, at > 1 and (#value > 64 and -1 or tonumber(value))
    else
      bytes, value = bytes + 80, tonumber(value)
    end
    if value then
      if not (value >= 0) then least = -1 elseif value > most then most = value end
    end
  end
  build(bytes)
  local text = values[1]
  if (least < 0 or most >= 2 ^ 31) and type(text) == "string" and (least < 0 or most >= 2 ^ 63 or find(text, "c", 1, true)) then
    convert_as_x86(values)
    text = format(unpack(values, 1, count))
  else
    text = format(...)
  end
  if #text > bytes then build(#text - bytes) end -- %q and widths add at most a constant factor
  return text
end
