/* Secret files in the forms in which users write them, and invalid ones. */
#undef NDEBUG
#include "../secret.h"

#include <assert.h>
#include <errno.h>
#include <stdio.h>
#include <unistd.h>

#define KEY "00112233445566778899aabbccddeeff00112233445566778899AABBCCDDEEFF"

static secret_file file;

static const char *parse(const char *text) {
    uint32_t at;
    file.length = (uint32_t)strlen(text);
    memcpy(file.text, text, file.length);
    return secret_parse(&file, &at);
}

int main(void) {
    assert(parse("quorate1 cluster " KEY) == NULL && file.lines == 1 && !file.line[0].identity &&
           file.line[0].key[31] == 0xff);
    assert(parse("\xEF\xBB\xBF\r\n# new\r\n  quorate1 cluster  " KEY " \r\n\r\nquorate1 cluster " KEY
                 "\nrefuse  old \n") == NULL);
    assert(file.lines == 2 && secret_refuses(&file, "old", 3) && !secret_refuses(&file, "ol", 2) &&
           !secret_refuses(&file, "older", 5));
    assert(parse("quorate1 0123abcd client a r=x " KEY "\n") == NULL && file.line[0].identity_length == 30);
    assert(memcmp(file.line[0].identity, "quorate1 0123abcd client a r=x", 30) == 0);
    assert(parse("quorate1 cluster " KEY " # new\rRefuse\t\"a\", 'b' c # d") == NULL && file.refused == 3);
    assert(secret_refuses(&file, "a", 1) && secret_refuses(&file, "b", 1) && secret_refuses(&file, "c", 1));
    const char *wrong[] = {"",
                           "quorate1 cluster " KEY "\nrefuse \"",
                           "quorate1 cluster " KEY "\nrefuse \"a",
                           "quorate1 cluster " KEY "\nrefuse ,",
                           "\n",
                           "hello",
                           "quorate1 cluster",
                           "quorate1 cluster 00",
                           "quorate1 cluster " KEY "0",
                           "quorate1 cluster " KEY "\nquorate1 0123abcd client a o " KEY,
                           "refuse a"};
    for (size_t i = 0; i < sizeof wrong / sizeof *wrong; i++) assert(parse(wrong[i]) != NULL);

    uint32_t at;
    int reason;
    assert(secret_read(&file, "no/such/file", &at, &reason) && reason == ENOENT);
    assert(secret_read(&file, "/", &at, &reason) && reason == EISDIR);
    FILE *stream = fopen("secret", "w");
    assert(stream && fputs("quorate1 cluster " KEY "\nhello\n", stream) >= 0 && fclose(stream) == 0);
    assert(secret_read(&file, "secret", &at, &reason) && reason == 0 && at == 2);
    assert(secret_read(&file, "/dev/zero", &at, &reason) && reason == 0);
    return unlink("secret");
}
