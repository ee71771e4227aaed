// Writes the description of the tables; see pgraft.h. The instance ends after this call, so nothing
// is freed.
#include "pgraft.h"

#include <stdlib.h>
#include <string.h>

#define JOIN(...) join("", (const char *[]){__VA_ARGS__, NULL})

static const char *tables;

static const char *join(const char *separator, const char **parts) {
  size_t length = 1;
  for (const char **part = parts; *part; part++) length += strlen(*part) + strlen(separator);
  char *text = malloc(length), *end = text;
  if (text == NULL) abort();
  // strcat would add its code to every module.
  for (const char **part = parts; *part; part++) {
    for (const char *at = separator; part != parts && *at; at++) *end++ = *at;
    for (const char *at = *part; *at; at++) *end++ = *at;
  }
  *end = 0;
  return text;
}

static const char *digits(size_t number) {
  char last[] = {'0' + number % 10, 0};
  return JOIN(number < 10 ? "" : digits(number / 10), last);
}

static const char *quoted(const char *text) {
  const char *json = "\"";
  for (const unsigned char *at = (const unsigned char *)text; *at; at++) {
    char plain[] = {*at, 0}, code[] = {'0' + *at / 16, "0123456789abcdef"[*at % 16], 0};
    json = *at < ' ' || *at == '"' || *at == '\\' ? JOIN(json, "\\u00", code) : JOIN(json, plain);
  }
  return JOIN(json, "\"");
}

const char *pgraft_array(size_t size) { return JOIN("{\"array\":", digits(size), "}"); }

const char *pgraft_field(const char *name, size_t offset, const char *format) {
  return JOIN("{\"name\":", quoted(name), ",\"at\":", digits(offset), ",\"format\":", format, "}");
}

const char *pgraft_struct(size_t size, const char **fields) {
  return JOIN("{\"record\":{\"size\":", digits(size), ",\"fields\":[", join(",", fields), "]}}");
}

void pgraft_table(const char *name, const char *prefix, const char *key, const char *value) {
  tables = JOIN(tables ? JOIN(tables, ",") : "", "{\"name\":", quoted(name), ",\"prefix\":", quoted(prefix),
                ",\"key\":", key, ",\"value\":", value, "}");
}

__attribute__((weak)) void machine_tables(void) {}

void exports_layout_tables(machine_string_t *text) {
  machine_tables();
  machine_string_dup(text, tables ? JOIN("{\"tables\":[", tables, "]}") : "");
}
