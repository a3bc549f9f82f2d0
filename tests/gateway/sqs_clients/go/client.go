// The AWS SDK for Go, which verifies the MD5 sums of bodies.
package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/sqs"
	"github.com/aws/aws-sdk-go-v2/service/sqs/types"
)

const body = "a\r\n<b>&amp;]]> é🐕 "

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func check(condition bool, what string) {
	if !condition {
		panic(what)
	}
}

func main() {
	ctx := context.Background()
	client := sqs.NewFromConfig(must(config.LoadDefaultConfig(ctx)))
	url := must(client.CreateQueue(ctx, &sqs.CreateQueueInput{QueueName: aws.String("emails")})).QueueUrl
	must(client.SendMessage(ctx, &sqs.SendMessageInput{QueueUrl: url, MessageBody: aws.String("hello")}))
	received := must(client.ReceiveMessage(ctx, &sqs.ReceiveMessageInput{QueueUrl: url, WaitTimeSeconds: 20}))
	for _, message := range received.Messages {
		fmt.Println(*message.Body)
		must(client.DeleteMessage(ctx, &sqs.DeleteMessageInput{QueueUrl: url, ReceiptHandle: message.ReceiptHandle}))
	}

	raw := map[string]types.MessageAttributeValue{"raw": {DataType: aws.String("Binary"), BinaryValue: []byte{0, 255}}}
	sent := must(client.SendMessageBatch(ctx, &sqs.SendMessageBatchInput{QueueUrl: url, Entries: []types.SendMessageBatchRequestEntry{
		{Id: aws.String("a"), MessageBody: aws.String(body), MessageAttributes: raw},
		{Id: aws.String("b"), MessageBody: aws.String("\x00")},
	}}))
	check(len(sent.Successful) == 1 && *sent.Failed[0].Code == "InvalidMessageContents", "a partial failure")
	receive := &sqs.ReceiveMessageInput{QueueUrl: url, WaitTimeSeconds: 20, MessageAttributeNames: []string{"All"}}
	first := must(client.ReceiveMessage(ctx, receive)).Messages[0]
	check(*first.Body == body && first.MessageAttributes["raw"].BinaryValue[1] == 255, "received")
	must(client.ChangeMessageVisibility(ctx, &sqs.ChangeMessageVisibilityInput{QueueUrl: url, ReceiptHandle: first.ReceiptHandle}))
	check(*must(client.ReceiveMessage(ctx, receive)).Messages[0].MessageId == *first.MessageId, "received again")
	must(client.DeleteQueue(ctx, &sqs.DeleteQueueInput{QueueUrl: url}))
	_, err := client.PurgeQueue(ctx, &sqs.PurgeQueueInput{QueueUrl: url})
	_, absent := errors.AsType[*types.QueueDoesNotExist](err)
	check(absent, "a deleted queue")
	fmt.Println("ok")
}
