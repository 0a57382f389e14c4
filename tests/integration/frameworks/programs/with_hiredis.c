/* hiredis, on a single connection without reconnects. ../driving.py describes the protocol. */
#include <hiredis/hiredis.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static redisReply *next_reply(redisContext *client) {
    void *reply;
    if (redisGetReply(client, &reply) != REDIS_OK) {
        fprintf(stderr, "%s\n", client->errstr);
        exit(1);
    }
    return reply;
}

/* A transaction in one pipeline, with a binary value and a script. */
static int tour(redisContext *client, long number) {
    redisAppendCommand(client, "MULTI");
    redisAppendCommand(client, "RPUSH list:%ld %b", number, "a\0b", (size_t)3);
    redisAppendCommand(client, "EVAL %s 1 list:%ld", "return redis.call('LPOP', KEYS[1])", number);
    redisAppendCommand(client, "EXEC");
    for (int queued = 0; queued < 3; queued++) freeReplyObject(next_reply(client));
    redisReply *reply = next_reply(client);
    int right = reply->elements == 2 && reply->element[0]->integer == 1 && reply->element[1]->len == 3 &&
                memcmp(reply->element[1]->str, "a\0b", 3) == 0;
    freeReplyObject(reply);
    return right;
}

int main(void) {
    redisContext *client = redisConnect("127.0.0.1", atoi(getenv("PORTS")));
    char verb[8];
    long number;
    setlinebuf(stdout);
    while (scanf("%7s %ld", verb, &number) == 2) {
        if (strcmp(verb, "tour") == 0) {
            puts(tour(client, number) ? "ok" : "wrong reply to EXEC");
            continue;
        }
        if (strcmp(verb, "put") == 0) redisAppendCommand(client, "SET square:%ld %ld", number, number * number);
        else redisAppendCommand(client, "GET square:%ld", number);
        redisReply *reply = next_reply(client);
        if (reply->type == REDIS_REPLY_ERROR) printf("error %s\n", reply->str);
        else if (reply->type == REDIS_REPLY_STATUS) puts("ok");
        else puts(reply->str ? reply->str : "");
        freeReplyObject(reply);
    }
    redisFree(client);
    return 0;
}
